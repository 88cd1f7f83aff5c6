"""Keeps the adapter complete when the peer gets further threads, or trio is used elsewhere."""

import re
from pathlib import Path

import p2pfl_torrent
import testnet

TAKE_TURNS = {
    "peer/agreement/call.py",
    "cli/live_view.py",
    "peer/model/network_thread.py",
    "peer/progress_output.py",
}
REPLACED = {"runlog/recorder.py", "kernels/loading.py"}
WITHOUT_INFLUENCE = {
    "cli/exit_with_parent.py",
    "kernels/compiler.py",
    "learning/ranks/deadlock_watch.py",  # sites with several ranks are refused
    "peer/member/peer_storage.py",  # the peer waits for these
    "peer/outputs/run_outputs.py",  # only reads events
    "system/files.py",  # only closes files that are deleted
}


def files_with(pattern, package):
    root = Path(package.__file__).parent
    return {
        path.relative_to(root).as_posix()
        for path in root.rglob("*.py")
        if re.search(pattern, path.read_text(encoding="utf-8"))
    }


def test_every_thread_of_the_peer_takes_turns_or_cannot_change_a_run():
    found = files_with(r"\b(Thread|Timer|ThreadPoolExecutor)\(", p2pfl_torrent)
    assert found == TAKE_TURNS | REPLACED | WITHOUT_INFLUENCE


def test_only_one_module_knows_private_names_of_trio():
    assert files_with(r"trio\._", testnet) == {"virtual/node/task_order.py"}

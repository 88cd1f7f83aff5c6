"""Starts a launcher in the background, for ``up --detach``."""

import tempfile
import time
from collections.abc import Sequence

from p2pfl_torrent.cli.child_processes import ChildProcess, error_message
from p2pfl_torrent.runlog.fleet_files import FleetEventTail
from testnet.runs import run_directory
from testnet.runs.run_directory import RunDir
from testnet.testnet_errors import TestnetError

LOG = "launcher.log"
"""File in the run directory with the output of such a launcher."""

PATIENCE = 900.0  # seconds until the peers are started: measuring many links takes long
POLL = 0.1
STARTED = "start"
"""``what`` of the log entry that says that peers are being started."""


class DetachError(TestnetError):
    """The launcher ended before it started the peers; the text is its error message."""


def start_in_background(arguments: Sequence[str], run: RunDir) -> int:
    """Run ``python -m testnet ARGUMENTS`` in a new session; return its process id once peers start.

    Raises:
        DetachError: it ended before that, or took too long.
    """
    with tempfile.TemporaryFile() as errors:
        command = ["-m", "testnet", *arguments]
        process = ChildProcess("the launcher", command, errors, output=errors, outlives=True)
        try:
            deadline = time.monotonic() + PATIENCE
            while not _started(run, process.pid):
                if process.exit_code() is not None:
                    errors.seek(0)
                    raise DetachError(_error_text(errors.read(), run))
                if time.monotonic() > deadline:
                    raise DetachError(f"No peer was started within {PATIENCE:.0f} s.")
                time.sleep(POLL)
        except BaseException:
            process.terminate()  # it then removes what it has created
            process.wait()
            raise
    process.leave()
    return process.pid


def _started(run: RunDir, pid: int) -> bool:
    if run_directory.lock_holder(run) != pid:
        return False
    return any(note.what == STARTED for note in FleetEventTail(run.event_log).poll())


def _error_text(output: bytes, run: RunDir) -> str:
    message = error_message(output) or "The launcher ended without a message"
    return f"{message} (see {run.path / LOG})" if (run.path / LOG).exists() else message

"""The tests of store, overlay and peer that cannot run on Windows, with the reasons."""

import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

TESTS = Path(__file__).parents[1]

FORKS = "it forks"
MEASURES = "the benchmarks measure with Linux's /proc and resource"
MODES = "it reads or sets a file's mode; tests/system has those of access lists"
DELETES = "it deletes the checkpoints of a peer that this program still refers to"

SKIPPED = {
    "overlay/test_attacks.py": MEASURES,
    "overlay/test_forked.py": FORKS,
    "overlay/test_host.py::test_killed_and_frozen_peers[frozen]": "there is no SIGSTOP",
    "overlay/test_identity.py::test_key_is_created_once": MODES,
    "overlay/test_identity.py::test_key_readable_by_others_is_refused": MODES,
    "overlay/test_no_dns_server.py": "it hides /etc/resolv.conf",
    **dict.fromkeys(
        (
            f"peer/faults/test_start_again.py::test_a_member_{what}"
            for what in (
                "without_its_rounds_takes_part_in_the_next_one",
                "without_its_weights_takes_part_although_the_other_was_ready_first",
                "that_lost_its_disk_joins_a_run_with_more_rounds",
            )
        ),
        DELETES,
    ),
    "peer/models/test_memory.py": MEASURES,
    "peer/network/test_attack_table.py": MEASURES,
    "peer/network/test_attacks.py": MEASURES,
    "store/test_lock.py::test_a_worker_that_outlives_its_peer_does_not_keep_the_lock": FORKS,
    "store/test_update_store.py::test_a_published_manifest_survives_a_power_cut": (
        "directories are not synchronised"
    ),
}
"""By file or test, relative to tests/."""


def _skip_forked_program(*arguments: object, **options: object) -> None:
    pytest.skip("on Windows: it starts its peers by forking")


sys.modules["tests.forked"] = SimpleNamespace(Program=_skip_forked_program)


class _SkippedFile(pytest.Module):
    """A file of tests that is not even imported."""

    def collect(self):
        pytest.skip(f"on Windows: {SKIPPED[self.path.relative_to(TESTS).as_posix()]}")


def pytest_pycollect_makemodule(
    module_path: Path, parent: pytest.Collector
) -> pytest.Module | None:
    if module_path.relative_to(TESTS).as_posix() in SKIPPED:
        return _SkippedFile.from_parent(parent, path=module_path)
    return None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        name = item.nodeid.removeprefix("tests/")
        if reason := SKIPPED.get(name) or SKIPPED.get(name.partition("[")[0]):
            item.add_marker(pytest.mark.skip(reason=f"on Windows: {reason}"))

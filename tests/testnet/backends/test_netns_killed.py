"""A run whose builder was killed at any moment can still be removed, by its tags."""

import os
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest

from testnet.backends.netns import NetnsBackend
from testnet.plans.plan import LinkShape, Plan
from testnet.processes import cgroups, process_tags
from testnet.testnet_errors import Unavailable
from tests.testnet import fleets
from tests.testnet.waiting import eventually

ROOT = Path(__file__).parents[3]
RUN = f"test-killed-{os.getpid()}"
BUILDER = """\
import pathlib, sys
from testnet.backends.netns import NetnsBackend
from tests.testnet import fleets
from tests.testnet.backends import test_netns_killed
run_dir = pathlib.Path(sys.argv[2])
backend = NetnsBackend(test_netns_killed.planned(sys.argv[1]), run_dir)
backend.build()
for peer in backend.plan.peers:
    process = fleets.process(run_dir, peer.name, "tests.testnet.echo", "serve")
    backend.start(peer.name, process)
backend.remove()
"""


def planned(run: str) -> Plan:
    return fleets.plan(run, [LinkShape(1e6, 1e6, 0.01)] * 6, shaping="queue")


def reason() -> str:
    try:
        NetnsBackend(planned(RUN), Path("/nowhere")).check()
    except Unavailable as error:
        return str(error)
    return ""


def namespaces(pids: Iterable[int]) -> set[str]:
    """Return the network namespaces of those of these processes that are alive."""
    found = set()
    for pid in pids:
        try:
            found.add(os.readlink(f"/proc/{pid}/ns/net"))
        except OSError:
            pass  # it has just ended
    return found


def groups() -> set[str]:
    try:
        return cgroups.runs(cgroups.hierarchies())
    except Unavailable:
        return set()


@pytest.mark.first_level
@pytest.mark.slow
@pytest.mark.quiet
@pytest.mark.netns
@pytest.mark.skipif(bool(reason()), reason=reason())
@pytest.mark.parametrize("moment", ["switch", "queue", "peer-1", "peer-4", "the end"])
def test_nothing_is_left_of_a_run_whose_builder_was_killed(moment: str, tmp_path: Path) -> None:
    run = f"{RUN}-{moment.partition('/')[0].replace(' ', '-')}"
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-c", BUILDER, run, str(tmp_path)]
    with subprocess.Popen(command, env=environment, cwd=ROOT) as builder:
        eventually(
            lambda: process_tags.find_processes(run, [moment]) or builder.poll() is not None,
            f"{moment} is there",
        )
        builder.kill()
    ours = namespaces(marked.pid for marked in process_tags.find_processes(run, ["switch"]))
    backend = NetnsBackend(planned(run), tmp_path)  # as `down` does
    for _ in range(2):
        backend.remove()
        assert run not in process_tags.runs()
        assert run not in groups()
        assert not ours & namespaces(int(name) for name in os.listdir("/proc") if name.isdigit())
    assert {status.state for status in backend.status().values()} <= {"absent", "exited"}
    backend.build()  # the name is free again
    try:
        # With or without the code of the one that was killed, as soon as that was written down.
        assert backend.status()["peer-6"].state in {"absent", "exited"}
    finally:
        backend.remove()

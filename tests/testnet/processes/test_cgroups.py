"""Limits by control groups: real ones, and an imitation of version 2."""

import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from testnet.backends import ProcessStatus
from testnet.backends.plain_processes import ProcessBackend
from testnet.plans.plan import Limits, LinkShape
from testnet.processes import cgroups
from testnet.processes.cgroups import Cgroups, Hierarchies, hierarchies
from testnet.testnet_errors import BackendError, Unavailable
from tests.testnet import fleets
from tests.testnet.waiting import eventually, new_lines

RUN = f"test-cgroups-{os.getpid()}"
LIMITS = Limits(cpus=0.1, memory=96 << 20, pids=30)
BUSY = "print('up', flush=True)\nwhile True:\n    pass\n"
GREEDY = "print('up', flush=True)\nkept = bytearray(1 << 30)\n"
FORKS = """\
import os
try:
    while os.fork():
        pass
    import signal; signal.pause()
except BlockingIOError:
    print("no more", flush=True)
"""


def reason() -> str:
    if sys.platform != "linux":
        return "control groups are Linux's"
    try:
        hierarchies()
    except Unavailable as error:
        return str(error)
    return ""


needs_groups = pytest.mark.skipif(bool(reason()), reason=reason())


@pytest.fixture
def backend(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ProcessBackend]:
    for name, text in (("busy", BUSY), ("greedy", GREEDY), ("forks", FORKS)):
        (tmp_path / f"{name}.py").write_text(text)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    plan = fleets.plan(RUN, [LinkShape()] * 2, backend="process", limits=LIMITS)
    backend = ProcessBackend(plan, tmp_path)
    backend.build()
    try:
        yield backend
    finally:
        backend.remove()
        assert RUN not in cgroups.runs(hierarchies())


def start(backend: ProcessBackend, module: str) -> Path:
    process = fleets.process(backend.run_dir, "peer-1", module)
    backend.start("peer-1", process)
    new_lines(process.log)
    return process.log


@needs_groups
def test_cores_are_limited_after_the_start(backend: ProcessBackend) -> None:
    start(backend, "busy")
    assert backend.read_limits("peer-1") == Limits(memory=96 << 20, pids=30)
    backend.set_limits("peer-1", LIMITS)
    again = ProcessBackend(backend.plan, backend.run_dir)  # as another process would see it
    assert again.read_limits("peer-1") == LIMITS
    folder = hierarchies().parents["cpu"] / f"{cgroups.PREFIX}{RUN}" / "peer-1"

    def throttled() -> bool:
        lines = (folder / "cpu.stat").read_text().splitlines()
        return any(line.startswith("nr_throttled ") and line[13:] != "0" for line in lines)

    eventually(throttled, "a busy process is held up")
    for cpus in (0.01, 0.5):
        again.set_limits("peer-1", Limits(cpus=cpus))
        assert backend.read_limits("peer-1") == Limits(cpus=cpus)
    backend.kill("peer-1")
    start(backend, "busy")
    assert backend.read_limits("peer-1") == Limits(memory=96 << 20, pids=30)


@needs_groups
def test_too_much_memory_kills_the_process(backend: ProcessBackend) -> None:
    start(backend, "greedy")
    eventually(lambda: backend.status()["peer-1"].state == "exited", "it is killed")
    assert backend.status()["peer-1"] == ProcessStatus("exited", -signal.SIGKILL)


@needs_groups
def test_a_process_cannot_start_more_children_than_allowed(backend: ProcessBackend) -> None:
    log = start(backend, "forks")
    eventually(lambda: "no more" in log.read_text(), "forks end")


@needs_groups
def test_changing_limits_needs_a_started_node(backend: ProcessBackend) -> None:
    with pytest.raises(BackendError, match="peer-2 has no control group"):
        backend.set_limits("peer-2", LIMITS)
    with pytest.raises(BackendError, match="peer-2 has no control group"):
        backend.read_limits("peer-2")


def imitation(top: Path) -> str:
    """Create files as of version 2, and return the matching mountinfo."""
    for folder in (top, top / "user.slice"):
        folder.mkdir()
        (folder / "cgroup.procs").write_text("")
        (folder / "cgroup.controllers").write_text("cpuset cpu io memory pids\n")
        (folder / "cgroup.subtree_control").write_text("cpu memory pids\n")
    return f"26 25 0:24 / {top} rw,nosuid - cgroup2 cgroup2 rw,nsdelegate\n"


def test_version_2_has_its_own_files(tmp_path: Path) -> None:
    mounts = imitation(tmp_path / "cgroup")
    where = hierarchies(mounts, "0::/user.slice\n")
    assert where == Hierarchies(2, dict.fromkeys(cgroups.CONTROLLERS, tmp_path / "cgroup"))
    groups = Cgroups("run", where)
    node = tmp_path / "cgroup" / "p2pfl-testnet-run" / "peer-1"
    assert groups.make("peer-1", LIMITS) == [node / "cgroup.procs"]
    assert (node / "cpu.max").read_text() == "max 20000"
    groups.set_limits("peer-1", LIMITS)
    assert (node / "cpu.max").read_text() == "2000 20000"
    assert (node / "memory.max").read_text() == str(96 << 20)
    assert (node / "memory.swap.max").read_text() == "0"
    assert (node / "pids.max").read_text() == "30"
    assert groups.read_limits("peer-1") == LIMITS
    groups.set_limits("peer-1", Limits(cpus=0.01))  # the smallest quota is 1000
    assert (node / "cpu.max").read_text() == "1000 100000"
    assert groups.read_limits("peer-1") == Limits(cpus=0.01)
    groups.set_limits("peer-1", Limits())
    assert groups.read_limits("peer-1") == Limits()
    assert cgroups.runs(where) == {"run"}


def test_version_2_needs_controllers_enabled_for_subgroups(tmp_path: Path) -> None:
    mounts = imitation(tmp_path / "cgroup")
    (tmp_path / "cgroup" / "cgroup.controllers").write_text("hugetlb\n")
    (tmp_path / "cgroup" / "cgroup.subtree_control").write_text("")
    below = tmp_path / "cgroup" / "user.slice"
    assert hierarchies(mounts, "0::/user.slice\n").parents["cpu"] == below
    (below / "cgroup.subtree_control").write_text("cpu\n")
    (below / "cgroup.controllers").write_text("cpu\n")
    with pytest.raises(Unavailable, match="may not create control groups"):
        hierarchies(mounts, "0::/user.slice\n")


def test_version_1_may_have_two_controllers_in_one_folder() -> None:
    mounts = "".join(
        f"3{number} 31 0:29 / {path} rw - cgroup cgroup rw,{options}\n"
        for number, (path, options) in enumerate(
            [("/cg/cpu", "cpu,cpuacct"), ("/cg/memory", "memory"), ("/cg/pids", "pids")]
        )
    )
    with pytest.raises(Unavailable, match="belong to another user"):  # the folders do not exist
        hierarchies(mounts, "")
    with pytest.raises(Unavailable, match="may not create control groups"):
        hierarchies("", "")

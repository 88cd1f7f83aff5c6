"""Peers that are forks of one process: tags, exit codes, control groups and namespaces."""

import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from testnet.backends import BOOTSTRAP, ProcessStatus, plain_processes
from testnet.backends.netns import NetnsBackend
from testnet.backends.plain_processes import ProcessBackend
from testnet.plans.plan import Limits, LinkShape
from testnet.processes import forkserver, process_tags
from testnet.processes.cgroups import hierarchies
from testnet.testnet_errors import BackendError, TestnetError, Unavailable
from tests.testnet import fleets
from tests.testnet.waiting import eventually, new_lines

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="processes are found in /proc")

RUN = f"test-fork-{os.getpid()}"
LIMITS = Limits(memory=256 << 20, pids=20)
WAITS = """\
import os, signal, sys
signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
with open("/proc/self/status") as file:
    powers = [line.split()[1] for line in file if line.startswith(("CapEff", "CapBnd", "NoNewP"))]
with open("/proc/self/net/dev") as file:
    devices = sorted(line.partition(":")[0].strip() for line in file if ":" in line)
own = os.getsid(0) == os.getpid() != os.getppid()
print("up", __name__, sys.argv[1:], sys.stdin.read() == "", own, os.environ["MINE"], devices)
print("powers", powers)
while sys.argv[1] == "wait":
    signal.pause()
sys.exit(int(sys.argv[1]))
"""


@pytest.fixture
def modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Fork a test's module instead of the product, from a server that imports nothing."""
    (tmp_path / "waits.py").write_text(WAITS)
    path = f"{Path(__file__).parents[3]}{os.pathsep}{tmp_path}"
    monkeypatch.setenv("PYTHONPATH", path)
    monkeypatch.setattr(plain_processes, "COPIED_MODULE", "waits")
    monkeypatch.setattr(forkserver, "PRELOADED", ("no_such_module",))


@pytest.fixture
def backend(tmp_path: Path, modules: None) -> Iterator[ProcessBackend]:
    links = [LinkShape()] * plain_processes.COPIED
    plan = fleets.plan(RUN, links, backend="process", limits=LIMITS)
    backend = ProcessBackend(plan, tmp_path)
    backend.build()
    try:
        yield backend
    finally:
        backend.remove()
        assert RUN not in process_tags.runs()


def start(backend: ProcessBackend, node: str, argument: str = "wait") -> str:
    process = fleets.process(backend.run_dir, node, "waits", argument, "x y", MINE=node)
    before = process.log.read_text() if process.log.exists() else ""
    backend.start(node, process)
    return new_lines(process.log, before, until="powers")


def test_forks_have_their_own_tags_and_exit_codes(backend: ProcessBackend) -> None:
    assert start(backend, "peer-1").startswith("up __main__ ['wait', 'x y'] True True peer-1 ")
    start(backend, BOOTSTRAP)
    start(backend, "peer-16", "wait")
    [server] = process_tags.find_processes(RUN, [forkserver.SERVER_NODE])
    for node in ("peer-1", BOOTSTRAP, "peer-16"):
        [copy] = process_tags.find_processes(RUN, [node])
        assert Path(f"/proc/{copy.pid}/stat").read_text().split()[3] == str(server.pid)
    again = ProcessBackend(backend.plan, backend.run_dir)  # as another process would see it
    assert again.status()["peer-1"] == again.status()["peer-16"] == ProcessStatus("running")
    again.kill("peer-1")
    assert again.status()["peer-1"] == ProcessStatus("exited", -signal.SIGKILL)
    again.freeze("peer-16")
    eventually(lambda: again.status()["peer-16"].state == "frozen", "it stands still")
    again.stop(["peer-16", BOOTSTRAP], grace=30)
    assert again.status()["peer-16"] == again.status()[BOOTSTRAP] == ProcessStatus("exited", 7)
    start(again, "peer-1")
    with pytest.raises(BackendError, match="is running already"):
        start(again, "peer-1")


def test_the_exit_code_of_a_fork_is_written_down(backend: ProcessBackend) -> None:
    start(backend, "peer-2", "3")
    eventually(lambda: backend.status()["peer-2"].state == "exited", "it ends")
    assert backend.status()["peer-2"] == ProcessStatus("exited", 3)


ENDS = """\
import atexit, sys, threading

class Own:
    def __del__(self):
        print("taken to pieces", flush=True)

kept = Own()
atexit.register(print, "asked at the end")
threading.Thread(target=lambda: print("a thread", threading.main_thread().join())).start()
print("powers", flush=True)
{end}
"""


@pytest.mark.parametrize(
    ("end", "code"),
    [
        ("", 0),
        ("sys.exit()", 0),
        ("sys.exit(9)", 9),
        ("sys.exit(-1)", 255),
        ("sys.exit('no room')", 1),
        ("raise ValueError('a bug')", 1),
        ("raise KeyboardInterrupt", -signal.SIGINT),
    ],
)
def test_a_fork_calls_exit_handlers_and_then_its_programs_finalizers(
    backend: ProcessBackend, end: str, code: int
) -> None:
    (backend.run_dir / "waits.py").write_text(ENDS.format(end=end))
    start(backend, "peer-1")
    eventually(lambda: backend.status()["peer-1"].state == "exited", "it ends")
    assert backend.status()["peer-1"] == ProcessStatus("exited", code)
    said = (backend.run_dir / "peers" / "peer-1" / "log").read_text()
    assert said.index("a thread") < said.index("asked at the end") < said.index("taken to pieces")
    assert ("a bug" in said) == ("a bug" in end)
    assert ("no room" in said) == ("no room" in end)


def test_forks_have_their_own_control_groups(backend: ProcessBackend) -> None:
    try:
        hierarchies()
    except Unavailable as error:
        pytest.skip(str(error))
    start(backend, "peer-1")
    assert backend.read_limits("peer-1") == LIMITS
    [copy] = process_tags.find_processes(RUN, ["peer-1"])
    [server] = process_tags.find_processes(RUN, [forkserver.SERVER_NODE])
    assert f"{RUN}/peer-1" in Path(f"/proc/{copy.pid}/cgroup").read_text()
    assert RUN not in Path(f"/proc/{server.pid}/cgroup").read_text()


@pytest.mark.thorough
def test_a_dead_server_is_replaced(
    backend: ProcessBackend,
) -> None:
    start(backend, "peer-1")
    start(backend, "peer-2")
    process_tags.kill_processes(RUN, [forkserver.SERVER_NODE])
    assert backend.status()["peer-1"] == ProcessStatus("running")
    backend.kill("peer-1")
    assert backend.status()["peer-1"] == ProcessStatus("exited")
    start(backend, "peer-3")
    backend.kill("peer-2")
    assert backend.status()["peer-2"] == ProcessStatus("exited")
    backend.kill("peer-3")
    assert backend.status()["peer-3"] == ProcessStatus("exited", -signal.SIGKILL)


def test_forks_draw_different_random_numbers(
    backend: ProcessBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forkserver, "PRELOADED", ("numpy.random", "random"))
    draws = "import numpy, random\nprint(random.random(), numpy.random.random(), 'powers')\n"
    (backend.run_dir / "waits.py").write_text(draws)
    one, other = start(backend, "peer-1").split(), start(backend, "peer-2").split()
    assert one[0] != other[0]
    assert one[1] != other[1]


def test_an_error_in_a_fork_is_reported(backend: ProcessBackend, tmp_path: Path) -> None:
    folder = tmp_path / "peers" / "peer-1" / "log"
    folder.mkdir(parents=True)
    with pytest.raises(BackendError, match=r"peer-1 .* fork server: IsADirectoryError"):
        backend.start("peer-1", fleets.process(tmp_path, "peer-1", "waits", "wait", MINE="x"))
    assert backend.status()["peer-1"] == ProcessStatus("absent")
    with pytest.raises(ValueError, match="this process has no tag"):
        forkserver.set_node_tag("peer-1")


def test_small_fleets_and_other_programs_share_no_memory(backend: ProcessBackend) -> None:
    preloading = fleets.process(backend.run_dir, "peer-1", "waits", "0", LD_PRELOAD="", MINE="")
    backend.start("peer-1", preloading)
    few = ProcessBackend(fleets.plan(RUN, [LinkShape()], backend="process"), backend.run_dir)
    eventually(lambda: few.status()["peer-1"].state == "exited", "it ends")
    start(few, "peer-1")
    [process] = process_tags.find_processes(RUN, ["peer-1"])
    assert b"\0-m\0waits\0" in Path(f"/proc/{process.pid}/cmdline").read_bytes()


@pytest.mark.thorough
@pytest.mark.netns
def test_forks_run_in_their_namespaces_without_privileges(tmp_path: Path, modules: None) -> None:
    run = f"{RUN}-netns"
    plan = fleets.plan(run, [LinkShape(up=1e6)] * plain_processes.COPIED, shaping="rates")
    backend = NetnsBackend(plan, tmp_path)
    try:
        backend.check()
    except TestnetError as error:
        pytest.skip(str(error))
    try:
        backend.build()
        for node in ("peer-1", "peer-2"):
            said = start(backend, node)
            assert f"{node} ['eth0', 'lo']" in said
            assert f"powers ['{'0' * 16}', '{'0' * 16}', '1']" in said
        namespaces = {
            os.readlink(f"/proc/{process_tags.find_processes(run, [node])[0].pid}/ns/net")
            for node in ("peer-1", "peer-2", forkserver.SERVER_NODE)
        }
        assert len(namespaces) == 3
        backend.stop(["peer-1"], grace=30)
        assert backend.status()["peer-1"] == ProcessStatus("exited", 7)
    finally:
        backend.remove()
    assert run not in process_tags.runs()

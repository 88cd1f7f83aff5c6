"""The back end with network namespaces: links, partitions, privileges and cleaning up."""

import os
import signal
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from testnet.backends import BOOTSTRAP, PROBE, ProcessStatus
from testnet.backends.netns import PROBE_ADDRESS, NetnsBackend
from testnet.plans.plan import LinkShape
from testnet.processes import process_tags
from testnet.testnet_errors import BackendError, Unavailable
from tests.testnet import fleets
from tests.testnet.waiting import eventually, new_lines

ROOT = Path(__file__).parents[3]
RUN = f"test-netns-{os.getpid()}"
LATE = 100.0  # ms that a busy machine may add
LINKS = [LinkShape(8e6, 16e6, 0.04), LinkShape(delay=0.02), LinkShape(1e9, 1e9)]


def backend(run_dir: Path, run: str = RUN) -> NetnsBackend:
    return NetnsBackend(fleets.plan(run, LINKS, shaping="queue", congestion="reno"), run_dir)


def reason() -> str:
    if sys.platform != "linux":
        return "network namespaces are Linux's"
    try:
        backend(Path("/nowhere")).check()
    except Unavailable as error:
        return str(error)
    return ""


REASON = reason()
pytestmark = [
    pytest.mark.slow,
    pytest.mark.netns,
    pytest.mark.skipif(bool(REASON), reason=REASON),
]


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NetnsBackend]:
    """Start a fleet with an echo server in peer-2, peer-3 and the probe, but not in peer-1."""
    one = backend(tmp_path_factory.mktemp("run"))
    one.build()
    try:
        for node in ("peer-2", "peer-3", PROBE):
            serve(one, node)
        yield one
    finally:
        one.remove()


def serve(one: NetnsBackend, node: str) -> None:
    process = fleets.process(one.run_dir, node, "tests.testnet.echo", "serve", PYTHONPATH=str(ROOT))
    before = process.log.read_text() if process.log.exists() else ""
    one.start(node, process)
    new_lines(process.log, before)


def ask(one: NetnsBackend, node: str, address: str, count: int = 5) -> list[str]:
    command = ["python", str(ROOT / "tests/testnet/echo.py"), "ask", address, str(count)]
    return one.run_command(node, command, 60).splitlines()


def round_trip(one: NetnsBackend, node: str, address: str) -> float:
    return statistics.median(float(line) for line in ask(one, node, address))


def address(one: NetnsBackend, node: str) -> str:
    return one.plan.peer(node).address


def test_a_round_trip_is_the_sum_of_both_delays(built: NetnsBackend) -> None:
    assert 120 <= round_trip(built, "peer-1", address(built, "peer-2")) < 120 + LATE
    assert 80 <= round_trip(built, "peer-1", PROBE_ADDRESS) < 80 + LATE
    assert 0 <= round_trip(built, BOOTSTRAP, PROBE_ADDRESS) < LATE


def test_nodes_have_their_addresses_and_congestion_control(built: NetnsBackend) -> None:
    shown = built.run_command("peer-1", ["ip", "-4", "-o", "address", "show", "dev", "eth0"], 60)
    assert f"{address(built, 'peer-1')}/15" in shown
    control = ["cat", "/proc/sys/net/ipv4/tcp_congestion_control"]
    assert built.run_command("peer-3", control, 60) == "reno\n"
    assert not built.run_command("peer-3", ["ip", "-6", "address"], 60)


def test_both_directions_are_limited_and_can_be_changed(
    built: NetnsBackend,
) -> None:
    def rates() -> tuple[str, str]:
        way = built.veth_pair("peer-1")
        up = built.run_command("peer-1", ["tc", "class", "show", "dev", way.device], 60)
        down = subprocess.check_output(
            [*way.enter_switch, "tc", "class", "show", "dev", way.switch_device], text=True
        )
        up, down = (shown.partition(" ceil")[0].rpartition(" ")[2] for shown in (up, down))
        return up, down

    assert rates() == ("8Mbit", "16Mbit")
    built.shape("peer-1", LinkShape(2e6, 3e6, 0.2))
    assert rates() == ("2Mbit", "3Mbit")
    assert 400 <= round_trip(built, "peer-1", PROBE_ADDRESS) < 400 + LATE
    built.shape("peer-1", LinkShape())
    assert rates() == ("", "")
    assert 0 <= round_trip(built, "peer-1", PROBE_ADDRESS) < LATE
    built.shape("peer-1", LINKS[0])
    assert rates() == ("8Mbit", "16Mbit")
    assert 80 <= round_trip(built, "peer-1", PROBE_ADDRESS) < 80 + LATE
    for node in (PROBE, BOOTSTRAP):
        with pytest.raises(BackendError, match="is not limited"):
            built.shape(node, LinkShape())
    with pytest.raises(BackendError, match="no node peer-9"):
        built.shape("peer-9", LinkShape())


def test_either_device_loses_packets(built: NetnsBackend) -> None:
    built.shape("peer-1", LinkShape(loss=1.0))
    assert ask(built, "peer-1", PROBE_ADDRESS, 1) == ["lost"]
    built.shape("peer-1", LINKS[0])
    assert "lost" not in ask(built, "peer-1", PROBE_ADDRESS, 3)


def test_a_partition_blocks_only_its_two_sides(built: NetnsBackend) -> None:
    there = address(built, "peer-2")
    for _ in range(2):  # repeating it changes nothing
        built.set_blocked_nodes("peer-1", ["peer-2", BOOTSTRAP])
        assert "." not in ask(built, "peer-1", there, 1)[0]
        assert "." in ask(built, "peer-1", address(built, "peer-3"), 1)[0]
        assert "." in ask(built, "peer-2", address(built, "peer-3"), 1)[0]
    again = backend(built.run_dir)  # as another process would see it
    again.set_blocked_nodes("peer-2", ["peer-3"])  # replaces the list, so peer-1 is reachable again
    assert "." in ask(built, "peer-1", there, 1)[0]
    assert "." not in ask(built, "peer-2", address(built, "peer-3"), 1)[0]
    again.set_blocked_nodes("peer-2", [])
    again.set_blocked_nodes("peer-1", [])
    for node in ("peer-1", "peer-2", BOOTSTRAP):
        assert "blackhole" not in built.run_command(node, ["ip", "route"], 60)
    assert "." in ask(built, "peer-2", address(built, "peer-3"), 1)[0]


def test_a_connection_survives_a_partition(built: NetnsBackend) -> None:
    there = address(built, "peer-3")
    talk = fleets.process(
        built.run_dir, "peer-1", "tests.testnet.echo", "talk", there, PYTHONPATH=str(ROOT)
    )
    before = len(talk.log.read_text()) if talk.log.exists() else 0
    built.start("peer-1", talk)

    def answers() -> int:
        return talk.log.read_text()[before:].count(".")

    eventually(lambda: answers() > 2, "they talk")
    built.set_blocked_nodes("peer-1", ["peer-3"])
    silent = answers()
    assert ask(built, "peer-1", there, 1) != ["lost"]  # the kernel reports that there is no route
    built.shape("peer-2", LinkShape(loss=1.0))
    assert ask(built, "peer-2", there, 1) == ["lost"]  # takes three seconds, since no answer comes
    assert answers() <= silent + 1
    assert built.status()["peer-1"] == ProcessStatus("running")
    built.shape("peer-2", LINKS[1])
    built.set_blocked_nodes("peer-1", [])
    eventually(lambda: answers() > silent + 3, "they talk again")
    built.kill("peer-1")


def test_a_peer_cannot_change_its_link(built: NetnsBackend, tmp_path: Path) -> None:
    commands = ["tc qdisc del dev eth0 root", "ip route add blackhole 198.18.0.9/32"]
    if os.geteuid() == 0:
        commands.append(f"nsenter --target {built.holder_pid()} --net true")
    (tmp_path / "tries.py").write_text(
        f"import subprocess\nfor command in {commands!r}:\n"
        "    print(subprocess.run(command.split()).returncode, flush=True)\n"
    )
    process = fleets.process(tmp_path, "peer-1", "tries", PYTHONPATH=str(tmp_path))
    built.start("peer-1", process)
    eventually(lambda: built.status()["peer-1"].state == "exited", "it tried")
    said = process.log.read_text().splitlines()
    assert [line for line in said if line.isdigit()] == ["2", "2", "1"][: len(commands)]
    assert "Operation not permitted" in process.log.read_text()
    assert built.status()["peer-1"] == ProcessStatus("exited", 0)


def test_a_link_keeps_its_shape_when_its_peer_is_killed(built: NetnsBackend) -> None:
    built.kill("peer-2")
    assert built.status()["peer-2"] == ProcessStatus("exited", -signal.SIGKILL)
    serve(built, "peer-2")
    assert 120 <= round_trip(built, "peer-1", address(built, "peer-2")) < 120 + LATE


def test_no_packets_pass_without_the_queue(tmp_path: Path) -> None:
    run = f"{RUN}-again"
    one, built_again = backend(tmp_path, run), backend(tmp_path, run)
    try:
        one.build()
        serve(one, PROBE)
        assert "." in ask(one, "peer-1", PROBE_ADDRESS, 1)[0]
        process_tags.kill_processes(run, ["queue"])
        assert ask(one, "peer-1", PROBE_ADDRESS, 1) == ["lost"]
        with pytest.raises(BackendError, match=r"The queue of run .* has died"):
            one.status()
        built_again.build()  # although something of that name is left
        assert set(built_again.status().values()) == {ProcessStatus("absent")}
        one.remove()
    finally:
        one.remove()
    assert run not in process_tags.runs()
    assert set(one.status().values()) == {ProcessStatus("absent")}
    with pytest.raises(BackendError, match=r"The switch of run .* has died"):
        one.shape("peer-1", LinkShape())


def test_changing_links_that_are_not_shaped_is_an_error(tmp_path: Path) -> None:
    run = f"{RUN}-rates"
    try:
        rates = NetnsBackend(fleets.plan(run, LINKS[:1], shaping="rates"), tmp_path)
        rates.build()
        rates.shape("peer-1", LinkShape(1e6, 1e6, 0.04))
        with pytest.raises(BackendError, match="neither netem nor NFQUEUE"):
            rates.shape("peer-1", LinkShape(1e6, 1e6, 0.04, 0.1))
        none = NetnsBackend(fleets.plan(run, LINKS[:1]), tmp_path)
        with pytest.raises(BackendError, match="set network_simulation = true"):
            none.shape("peer-1", LinkShape())
        with pytest.raises(BackendError, match="cannot use vegetables"):
            NetnsBackend(fleets.plan(run, LINKS[:1], congestion="vegetables"), tmp_path).build()
    finally:
        rates.remove()
    assert run not in process_tags.runs()


def test_the_machines_own_network_does_not_change(built: NetnsBackend) -> None:
    links = subprocess.check_output(["ip", "-o", "link"], text=True)
    assert "w-1" not in links
    assert "peer-1" not in subprocess.check_output(["ip", "netns", "list"], text=True)


@pytest.mark.skipif(os.geteuid() != 0, reason="every test of this file runs without root then")
def test_it_works_without_root() -> None:
    python = Path("/usr/bin/python3")
    nobody = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]
    packages = os.pathsep.join(path for path in sys.path if path.endswith("-packages"))
    environment = {
        "PATH": os.environ["PATH"],
        "PYTHONPATH": f"{ROOT}{os.pathsep}{packages}",
        "PYTHONDONTWRITEBYTECODE": "1",
    }
    can = [*nobody, str(python), "-c", "import msgspec, testnet.backends.netns"]
    done = subprocess.run(can, env=environment, cwd="/", capture_output=True, text=True)
    if done.returncode:
        pytest.skip(f"nobody has a Python here that runs this: {done.stderr.strip()[-200:]}")
    tests = ["a_round_trip", "a_peer_cannot_change", "a_partition_blocks", "both_directions"]
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o777)
        command = [
            *(*nobody, str(python), "-m", "pytest", "-q", "-p", "no:cacheprovider"),
            *("-c", str(ROOT / "pyproject.toml"), "--basetemp", f"{folder}/nobody", __file__),
            *("-k", " or ".join(tests)),
        ]
        ran = subprocess.run(command, env=environment, cwd=ROOT, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert f"{len(tests)} passed" in ran.stdout, ran.stdout

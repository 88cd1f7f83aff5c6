"""The Docker back end with real containers."""

import json
import re
from argparse import Namespace
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from testnet.backends import BOOTSTRAP, PROBE, ProcessSpec, ProcessStatus
from testnet.backends.containers import node_addresses
from testnet.backends.docker import DockerBackend
from testnet.backends.docker_labels import runs
from testnet.commands import down
from testnet.faults.fleet_faults import FaultApplier
from testnet.image import find
from testnet.network.command import run_command
from testnet.network.measure import measure, require
from testnet.plans.plan import GpuShare, Limits, LinkShape, PeerPlan, Plan, Shaping
from testnet.processes import process_tags, resource_limits
from testnet.runs.run_directory import RunDir
from testnet.testnet_errors import BackendError, Unavailable
from tests.testnet.engine_here import needs_image, needs_root, on_this_machine
from tests.testnet.fleets import WIDE_TOLERANCE, assert_no_faster_than_planned
from tests.testnet.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.docker, needs_image]

PORT = 4001
NOTHING = {kind: [] for kind in ("containers", "networks", "devices", "rules", "processes")}
SLEEPER = "import time; print('up', flush=True); time.sleep(600)"


def plan(run: str, subnet: int, links: list[LinkShape], shaping: Shaping) -> Plan:
    limits = Limits(cpus=0.5, memory=900 << 20, pids=200)
    peers = tuple(
        PeerPlan(n, f"peer-{n}", "phone", f"198.18.{subnet}.{n + 1}", PORT, link, limits)
        for n, link in enumerate(links, start=1)
    )
    bootstrap = f"198.18.{subnet}.1"
    return Plan(run, "fleet", "docker", 7, peers, bootstrap, PORT, shaping, "reno")


def sleeper(run_dir: Path, node: str) -> ProcessSpec:
    """Return a process that runs until it is asked to end."""
    arguments = ["-n", "1", "-r", "1", SLEEPER]
    return ProcessSpec("timeit", arguments, {"A": "b"}, run_dir / "peers" / node / "log")


@pytest.fixture
def fleet(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[DockerBackend]:
    links = [LinkShape(up=5e6, down=20e6), LinkShape()]
    run = f"test-{request.node.name[5:25].replace('_', '-')}-x"
    backend = DockerBackend(plan(run, 200, links, "rates"), tmp_path)
    yield backend
    backend.remove()
    assert on_this_machine(run) == NOTHING


def is_up(backend: DockerBackend, node: str) -> Callable[[], bool]:
    log = backend.run_dir / "peers" / node / "log"
    return lambda: log.exists() and "up" in log.read_text()


@needs_root
def test_a_nodes_link_is_shaped_before_its_process_starts_and_after_a_crash(
    fleet: DockerBackend,
) -> None:
    fleet.build()
    assert set(fleet.status().values()) == {ProcessStatus("absent")}
    assert rates(fleet, "peer-1") == ["5Mbit", "20Mbit"]
    fleet.start("peer-1", sleeper(fleet.run_dir, "peer-1"))
    eventually(is_up(fleet, "peer-1"), "it is up")
    fleet.start("peer-1", sleeper(fleet.run_dir, "peer-1"))  # a second time changes nothing
    fleet.shape("peer-1", LinkShape(up=1e6, down=2e6))
    with pytest.raises(BackendError, match="neither netem"):
        fleet.shape("peer-1", LinkShape(delay=1.0))
    fleet.set_blocked_nodes("peer-1", ["peer-2"])
    fleet.kill("peer-1")
    eventually(lambda: fleet.status()["peer-1"] == ProcessStatus("exited", -9), "it ends")
    assert runs() == [fleet.plan.run]
    fleet.start("peer-1", sleeper(fleet.run_dir, "peer-1"))
    eventually(lambda: fleet.status()["peer-1"] == ProcessStatus("running"), "it runs")
    assert rates(fleet, "peer-1") == ["1Mbit", "2Mbit"]
    with pytest.raises(BackendError, match="failed in peer-1"):
        reach(fleet, "peer-1", "peer-2")
    fleet.set_blocked_nodes("peer-1", [])
    reach(fleet, "peer-1", "peer-2")


@pytest.mark.first_level
@needs_root
def test_a_container_restarted_by_the_engine_gets_its_link_back(
    fleet: DockerBackend,
) -> None:
    fleet.build()
    fleet.start("peer-1", sleeper(fleet.run_dir, "peer-1"))
    fleet._container("peer-1").restart(timeout=0)
    eventually(lambda: rates(fleet, "peer-1") == ["5Mbit", "20Mbit"], "its link is shaped")
    assert fleet.status()["peer-1"] == ProcessStatus("running")


@pytest.mark.first_level
@needs_root
def test_fleets_of_the_same_name_elsewhere_are_not_removed(fleet: DockerBackend) -> None:
    fleet.build()
    fleet.start("peer-1", sleeper(fleet.run_dir, "peer-1"))
    same = replace(plan(fleet.plan.run, 206, [LinkShape(up=5e6)], "rates"), home="a1b2c3")
    twin = DockerBackend(same, fleet.run_dir / "elsewhere")
    try:
        twin.build()
        assert set(runs()) >= {fleet.plan.key, twin.plan.key}
    finally:
        twin.remove()
    assert fleet.plan.key in runs()
    assert twin.plan.key not in runs()
    assert fleet.status()["peer-1"] == ProcessStatus("running")
    assert rates(fleet, "peer-1") == ["5Mbit", "20Mbit"]


@needs_root
def test_limits_are_what_the_engine_says(fleet: DockerBackend) -> None:
    fleet.build()
    fleet.start("peer-1", sleeper(fleet.run_dir, "peer-1"))
    assert fleet.read_limits("peer-1") == Limits(
        memory=900 << 20, pids=200
    )  # cores: once it listens
    fleet.set_limits("peer-1", Limits(cpus=0.1, memory=512 << 20))
    assert fleet.read_limits("peer-1") == Limits(cpus=0.1, memory=512 << 20, pids=200)
    assert fleet.read_limits(PROBE) == Limits()
    run = RunDir(fleet.run_dir)
    held = resource_limits.apply_and_check(run, fleet, FaultApplier(run, fleet), "peer-1")
    assert held is not None
    assert held.wrong == ()
    assert held.wanted == held.found == Limits(cpus=0.5, memory=900 << 20, pids=200)


@needs_root
def test_a_frozen_node_can_be_thawed_or_stopped(fleet: DockerBackend) -> None:
    fleet.build()
    fleet.start("peer-1", sleeper(fleet.run_dir, "peer-1"))
    fleet.freeze("peer-1")
    fleet.freeze("peer-1")
    assert fleet.status()["peer-1"] == ProcessStatus("frozen")
    fleet.thaw("peer-1")
    fleet.thaw("peer-1")
    assert fleet.status()["peer-1"] == ProcessStatus("running")
    fleet.freeze("peer-1")
    fleet.stop(["peer-1", "peer-2"], grace=30)
    assert fleet.status()["peer-1"].state == "exited"


@needs_root
def test_processes_in_containers_have_no_privileges(fleet: DockerBackend) -> None:
    fleet.build()
    look = "import os; print(os.getuid()); print(open('/proc/self/status').read())"
    said = fleet.run_command(PROBE, ["python", "-c", look], 60)
    assert not said.startswith("0\n")
    assert "CapEff:\t0000000000000000" in said
    assert "CapBnd:\t0000000000000000" in said
    assert "NoNewPrivs:\t1" in said
    with pytest.raises(BackendError, match="Read-only file system"):
        fleet.run_command("peer-1", ["python", "-c", "open('/fleet/peers/peer-2/x', 'w')"], 60)
    read = "print(open('/proc/sys/net/ipv4/tcp_congestion_control').read())"
    assert fleet.run_command("peer-1", ["python", "-c", read], 60).split() == ["reno"]


@needs_root
def test_an_interrupted_build_can_be_removed(
    fleet: DockerBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    def cut_off(node: str) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(fleet, "_up", cut_off)
        with pytest.raises(KeyboardInterrupt):
            fleet.build()
    assert runs() == [fleet.plan.run]
    fleet.build()
    assert set(fleet.status().values()) == {ProcessStatus("absent")}


@pytest.mark.first_level
@needs_root
def test_the_packet_queue_is_removed_with_the_fleet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    links = [LinkShape(delay=0.05), LinkShape(delay=0.1)]
    backend = DockerBackend(plan("test-queue-x", 201, links, "queue"), tmp_path)
    try:
        backend.build()
        assert 0.29 < reach(backend, "peer-1", "peer-2") < 1.0
        assert backend.status()["peer-1"] == ProcessStatus("absent")
        backend.shape("peer-2", LinkShape(delay=0.2))
        assert 0.49 < reach(backend, "peer-1", "peer-2") < 1.2
        assert on_this_machine("test-queue-x")["rules"]
        process_tags.kill_processes("test-queue-x", ["queue"])
        with pytest.raises(BackendError, match="The queue of run test-queue-x has died"):
            backend.status()
    finally:
        # needs nothing but the name
        monkeypatch.setenv("P2PFL_TESTNET_RUNS", str(tmp_path / "runs of somebody else"))
        down.run(Namespace(name="test-queue-x", all=False))
    assert on_this_machine("test-queue-x") == NOTHING


@pytest.mark.first_level
@needs_root
def test_a_build_interrupted_before_its_queue_started_is_not_broken(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend = DockerBackend(plan("test-halved-x", 206, [LinkShape(delay=0.1)], "queue"), tmp_path)

    def cut_off() -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(backend._links, "begin", cut_off)
    try:
        with pytest.raises(KeyboardInterrupt):
            backend.build()
        assert backend.status()["peer-1"] == ProcessStatus("absent")
    finally:
        backend.remove()
    assert on_this_machine("test-halved-x") == NOTHING


@needs_root
def test_links_measure_as_planned(tmp_path: Path) -> None:
    links = [LinkShape(up=5e6, down=20e6, delay=0.03), LinkShape(up=256e3, down=512e3, delay=0.1)]
    backend = DockerBackend(plan("test-measured-x", 205, links, "queue"), tmp_path)
    try:
        backend.build()
        measured = measure(backend, WIDE_TOLERANCE)
    finally:
        backend.remove()
    require(measured)
    for link in measured:
        assert_no_faster_than_planned(link)
    assert on_this_machine("test-measured-x") == NOTHING


@needs_root
def test_the_engines_error_about_a_missing_gpu_is_shown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fleet = plan("test-gpu-x", 204, [LinkShape()], "none")
    share = GpuShare("GPU-none", 250, 0.2, "cooperative")
    backend = DockerBackend(replace(fleet, peers=(replace(fleet.peers[0], gpu=share),)), tmp_path)
    monkeypatch.setattr("testnet.backends.docker.find", lambda client, cuda, packages: find(client))
    try:
        with pytest.raises(BackendError, match=r"peer-1 cannot be started: .*device"):
            backend.build()
    finally:
        backend.remove()
    assert on_this_machine("test-gpu-x") == NOTHING


def test_shaping_without_permission_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend = DockerBackend(plan("test-nobody-x", 202, [LinkShape()], "rates"), tmp_path)
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    with pytest.raises(Unavailable, match="root"):
        backend.build()


@pytest.mark.first_level
@pytest.mark.timeout(400)
@needs_root
def test_four_peers_learn_together_and_are_removed(tmp_path: Path) -> None:
    links = [LinkShape(up=20e6, down=50e6)] * 4
    backend = DockerBackend(plan("test-fleet-x", 203, links, "rates"), tmp_path)
    try:
        backend.build()
        entrance = start_bootstrap(backend)
        start_peers(backend, entrance)
        for peer in backend.plan.peers:
            eventually((tmp_path / "peers" / peer.name / "run").exists, f"{peer.name} is up")
            backend.set_limits(peer.name, peer.limits)
        names = [peer.name for peer in backend.plan.peers]
        finished = {name: ProcessStatus("exited", 0) for name in names}
        eventually(lambda: finished.items() <= backend.status().items(), "all have finished", 250)
        for name in names:
            done = json.loads((tmp_path / "peers" / name / "done.json").read_text())
            assert [report["round"] for report in done["rounds"]] == [1, 2]
            assert [len(report["owners"]) for report in done["rounds"]] == [4, 4]
        backend.stop([BOOTSTRAP], grace=10)
    finally:
        for log in sorted(tmp_path.rglob("log")):
            print(f"== {log}\n{log.read_text()[-2000:]}")
        backend.remove()
    assert on_this_machine("test-fleet-x") == NOTHING


def start_bootstrap(backend: DockerBackend) -> str:
    """Start the bootstrap node and return its address."""
    own = backend.run_dir / "bootstrap"
    listen = f"/ip4/{backend.plan.bootstrap}/tcp/{PORT}"
    told = own / "told.json"
    arguments = ["bootstrap", "--listen", listen, "--state", backend.path_in_node(own / "state")]
    arguments += ["--json", backend.path_in_node(told)]
    backend.start(BOOTSTRAP, ProcessSpec("p2pfl_torrent", arguments, {}, own / "log"))
    eventually(told.exists, "the bootstrap node has told its address")
    [address] = json.loads(told.read_text())["addrs"]
    return str(address)


def start_peers(backend: DockerBackend, entrance: str) -> None:
    config = backend.run_dir / "swarm.yaml"
    values = {
        "swarm": {"name": "digits"},
        "federate": {"mode": "swarm", "client_num": 4, "total_round_num": 2},
        "topology": {"type": "full"},
        "bittorrent": {"timeout": 60.0},
        "task": {"recipe": "digits", "epochs": 1},
    }
    config.write_text(yaml.safe_dump(values))
    for peer in backend.plan.peers:
        own = backend.run_dir / "peers" / peer.name
        arguments = ["join", backend.path_in_node(config), "--part", f"{peer.number}/4"]
        arguments += ["--bootstrap", entrance, "--listen", f"/ip4/{peer.address}/tcp/{PORT}"]
        arguments += [
            "--state",
            backend.path_in_node(own / "state"),
            "--run-dir",
            backend.path_in_node(own / "run"),
        ]
        arguments += ["--plain", "--json", backend.path_in_node(own / "done.json")]
        backend.start(peer.name, ProcessSpec("p2pfl_torrent", arguments, {}, own / "log"))


def rates(backend: DockerBackend, node: str) -> list[str]:
    """Return a link's rates up and down as the kernel reports them, without unlimited ones."""
    if not (enter := backend._links._enter(node)):
        return []
    port = backend._links._host_device(enter)
    up = run_command([*enter, "tc", "class", "show", "dev", "eth0"])
    return re.findall(r" rate (\S+)", up + run_command(["tc", "class", "show", "dev", port]))


def reach(backend: DockerBackend, here: str, there: str) -> float:
    """Return after how many seconds a node without a server has refused a connection.

    BackendError where nothing answers.
    """
    address = node_addresses(backend.plan)[there]
    dial = (
        "import socket, time; start = time.monotonic(); s = socket.socket(); s.settimeout(5); "
        f"code = s.connect_ex(({address!r}, 9)); print(time.monotonic() - start); "
        "raise SystemExit(code != 111)"
    )
    return float(backend.run_command(here, ["python", "-c", dial], 60))

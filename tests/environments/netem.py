"""Links and fleets on a kernel with netem, as most Linux machines have. See ``netem_kernel``."""

import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from testnet import profiles
from testnet.backends import PROBE, docker_labels
from testnet.backends.container_links import ContainerLinks
from testnet.backends.netns import DEVICE, PROBE_ADDRESS, NetnsBackend
from testnet.network import measure
from testnet.network.command import batch, run_command
from testnet.network.namespaces import namespace_file
from testnet.plans.plan import LinkShape
from testnet.render.fleet_objects import shaping_script
from tests.environments.packet_train import train_rate
from tests.testnet import fleets

LINKS = {name: profile.link for name, profile in profiles.load({}).items()}
LINKS["attic"] = replace(LINKS["raspberry_pi"], up=1e6, delay=0.08)
LINKS["satellite"] = LinkShape(up=1e6, down=2e6, delay=0.3)
# It holds more echoes within its delay than full packets fit into its delay and its queue.
LINKS["distant"] = LinkShape(up=256e3, down=512e3, delay=1.0)
CHANCE = 1e-5  # that a right link fails one comparison of losses

FLEET = """
backend = "netns"
[devices]
home = 3
[profiles.home]
up = "10 Mbit"
down = "50 Mbit"
delay = "30 ms"
loss = "1 %"
"""


@pytest.fixture(autouse=True)
def slow_echoes(monkeypatch):
    """In User-Mode Linux on a busy machine, the probe cannot read 500 echoes a second."""
    monkeypatch.setattr(measure, "MOST_ECHOES", 100)
    monkeypatch.setattr(measure, "ECHO_SECONDS", 10.0)


@contextmanager
def built(link: LinkShape, run_dir: Path) -> Iterator[NetnsBackend]:
    backend = NetnsBackend(fleets.plan(f"netem-{os.getpid()}", [link], shaping="netem"), run_dir)
    try:
        backend.build()
        yield backend
    finally:
        backend.remove()


def assert_measures_as(
    link: LinkShape, backend: NetnsBackend, title: str, way_in: str = DEVICE
) -> None:
    """Measure delay and loss with the smallest packets, and the rates with the largest.

    Args:
        way_in: the node's device that packets pass after the link.
    """
    peer = replace(backend.plan.peers[0], link=link)
    measure._serve(backend)
    echoes = measure._echo(backend, PROBE_ADDRESS, peer)
    sent, arrived, returned = (echoes[key] for key in ("sent", "arrived", "returned"))
    delay = echoes["round_trip"] / 2
    node, probe = (namespace_file(backend.holder_pid(), name) for name in (peer.name, PROBE))
    ways = {
        "up": (node, PROBE_ADDRESS, DEVICE, link.up),
        "down": (probe, peer.address, way_in, link.down),
    }
    rates = {
        way: (train_rate(sender, receiver, (node, device), planned, link.delay), planned)
        for way, (sender, receiver, device, planned) in ways.items()
        if planned <= measure.MAX_MEASURABLE_RATE
    }
    shown = "".join(f"{way} {found / 1e6:.4g} Mbit/s, " for way, (found, _) in rates.items())
    print(f"\n{title}: {shown}{delay * 1e3:.1f} ms, echoes {sent} > {arrived} > {returned}")
    for found, planned in rates.values():
        assert found == pytest.approx(planned, rel=0.05)
    assert delay == pytest.approx(link.delay, rel=0.1, abs=0.005)
    assert not measure.is_improbable(sent - arrived, sent, link.loss, CHANCE)
    assert not measure.is_improbable(arrived - returned, arrived, link.loss, CHANCE)


def queues(device: str, enter: tuple[str, ...] = ()) -> dict[str, dict]:
    """Return the options of a device's queues, by their kind."""
    shown = run_command([*enter, "tc", "-json", "qdisc", "show", "dev", device])
    return {queue["kind"]: queue["options"] for queue in json.loads(shown)}


@pytest.mark.parametrize("name", LINKS)
def test_a_link_has_its_rate_delay_and_loss(name, tmp_path):
    with built(LINKS[name], tmp_path) as backend:
        assert_measures_as(LINKS[name], backend, name)


def test_a_link_can_be_changed_and_keeps_a_short_queue(tmp_path):
    with built(LinkShape(down=50e6, delay=0.2, loss=0.3), tmp_path) as backend:
        wire = backend.veth_pair("peer-1")
        backend.shape("peer-1", LinkShape())
        assert set(queues(wire.switch_device, wire.enter_switch)) == {"netem", "ingress"}
        link = LinkShape(up=4e6, down=8e6, delay=0.5)
        backend.shape("peer-1", replace(link, down=1e6))
        backend.shape("peer-1", link)
        assert_measures_as(link, backend, "changed")
        up = queues(wire.device, wire.enter_node)["bfifo"]["limit"]
        down = queues(wire.switch_device, wire.enter_switch)["bfifo"]["limit"]
        assert up * 8 / link.up == down * 8 / link.down == 0.25


def test_the_script_for_other_engines_shapes_both_directions(tmp_path):
    link = LINKS["satellite"]
    with built(LinkShape(), tmp_path) as backend:
        enter = backend.veth_pair("peer-1").enter_node
        run_command([*enter, "sh", "-s"], stdin=shaping_script(link))
        assert_measures_as(link, backend, "rendered", way_in=f"i{DEVICE}")


@contextmanager
def container(port: str) -> Iterator[int]:
    """Give a process a network and a cable to this one, as an engine does, and return its id."""
    command = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        batch("ip", (), [f"link add {port} type veth peer name eth0 netns {process.pid}"])
        yield process.pid
        batch("ip", (), [f"link delete {port}"])


def devices() -> set[str]:
    return {name for _, name in socket.if_nameindex()}


def test_only_a_runs_own_devices_are_removed_without_its_launcher(tmp_path):
    def start(run: str, port: str, stack: ExitStack) -> None:
        pid = stack.enter_context(container(port))
        plan = fleets.plan(run, [LinkShape(delay=0.02)], shaping="netem")
        ContainerLinks(plan, tmp_path, lambda node: (pid, "")).restore("peer-1")
        assert set(queues(port)) == {"netem", "ingress"}

    before = devices()
    with ExitStack() as stack:
        start("other", "veth1", stack)
    with_other = devices()
    for port in ("veth2", "veth3"):  # a container that restarts has another cable
        with ExitStack() as stack:
            start("mine", port, stack)
        assert len(devices() - with_other) == 1
    engine = MagicMock()  # which lists no containers and no networks
    docker_labels.remove(engine, "mine")
    assert devices() == with_other
    docker_labels.remove(engine, "other")
    assert devices() == before


def test_a_fleet_trains_with_delays_and_a_deadline(tmp_path, monkeypatch):
    monkeypatch.setenv("P2PFL_TESTNET_RUNS", str(tmp_path / "runs"))
    (tmp_path / "homes.toml").write_text(FLEET)
    command = [sys.executable, "-m", "testnet", "up", tmp_path / "homes.toml", "--rounds=2"]
    command += ["--plain", "--set", "deadline=60"]
    # In User-Mode Linux, peers take minutes to start, and the probe cannot fill a link.
    command += ["--set", "federate.join_timeout=900", "--skip-link-check"]
    subprocess.run(command, check=True)
    summary = json.loads((tmp_path / "runs/homes/summary.json").read_text())
    assert summary["shaping"] == "netem"
    assert [(each["completeness"], each["hashes_equal"]) for each in summary["rounds"]] == [
        (1, True)
    ] * 2
    assert summary["rounds"][-1]["scores"]["accuracy"] > 0.8

"""Each kind of site treats connections as described, in the laboratory and in a fleet."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.harness.laboratory import FORWARDED_PORT, Laboratory, laboratory, why_no_laboratory
from p2pfl_torrent.runlog.fleet_files import RUNS_VARIABLE
from testnet import sites
from testnet.backends import BOOTSTRAP
from testnet.backends.netns import NetnsBackend
from testnet.entry import main
from testnet.plans.plan import LinkShape
from testnet.processes import process_tags
from tests.testnet import fleets
from tests.testnet.waiting import eventually

ROOT = Path(__file__).parents[2]
MIRROR = (sys.executable, "-S", str(ROOT / "tests/testnet/mirror.py"))
LIBP2P, TLS = 0x13, 0x16  # the first byte of a connection
DROPPED, RESET = ["TimeoutError"], ["ConnectionResetError"]
SITES = {
    "cone": "cone", "reset": "reset", "symmetric": "symmetric", "phone": "phone",
    "https": "only443", "tls": "only443tls", "forward": "forward", "six": "v6", "dual": "dual",
}  # fmt: skip
FLEET = """
backend = "netns"
rounds = 1
tolerance = "60 %"  # links are slower on a busy machine
devices = { hospital = 1, phone = 1 }
profiles = { hospital = { site = "only443tls" }, phone = { site = "v6" } }
task = { recipe = "digits" }
"""

REASON = why_no_laboratory()
pytestmark = [pytest.mark.slow, pytest.mark.netns, pytest.mark.skipif(bool(REASON), reason=REASON)]


@pytest.fixture(scope="module")
def lab() -> Iterator[Laboratory]:
    with ExitStack() as servers, laboratory(SITES, forget_seconds=1) as lab:
        for host in ("pub", "cone1", "forward1", "six1"):
            command = [*lab.enter_command(host), *MIRROR, "serve", "443", str(FORWARDED_PORT)]
            server = servers.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            assert server.stdout.readline() == b"up\n"
        yield lab
    assert not process_tags.find_processes(lab.run_name)


def ask(lab: Laboratory, host: str, target: str, port: int, *more: object) -> list[str]:
    words = map(str, (target, port, *(more or [LIBP2P])))
    return lab.run(host, [*MIRROR, "ask", *words]).split()


def test_the_laboratory_has_every_kind() -> None:
    assert set(SITES.values()) == set(sites.KINDS)


def test_a_cone_keeps_ports_and_drops_inbound_connections(lab: Laboratory) -> None:
    own_port, address, port = ask(lab, "cone1", "relay.lab", FORWARDED_PORT)
    assert (address, port) == (lab.public_address("cone"), own_port)
    assert ask(lab, "pub", address, FORWARDED_PORT) == DROPPED
    assert ask(lab, "cone2", lab.address("cone1"), 443)[1] == lab.address("cone2")


def test_a_router_can_refuse_inbound_connections(lab: Laboratory) -> None:
    assert ask(lab, "pub", lab.public_address("reset"), 443) == ["ConnectionRefusedError"]


def test_a_symmetric_nat_changes_ports(lab: Laboratory) -> None:
    answers = [ask(lab, "symmetric1", lab.address("pub"), 443) for _ in range(2)]
    assert any(own_port != port for own_port, _, port in answers)


def test_a_carrier_forgets_a_silent_connection(lab: Laboratory) -> None:
    assert ask(lab, "phone1", lab.address("pub"), 443, LIBP2P, 1.5) in (DROPPED, RESET)


def test_a_firewall_lets_out_only_port_443_or_only_tls(lab: Laboratory) -> None:
    public = lab.address("pub")
    assert ask(lab, "https1", public, FORWARDED_PORT) == DROPPED
    assert ask(lab, "https1", public, 443)[1] == lab.public_address("https")
    assert ask(lab, "tls1", public, 443) == RESET
    assert ask(lab, "tls1", public, 443, TLS)[1] == lab.public_address("tls")


def test_a_forwarded_port_leads_to_the_first_host(lab: Laboratory) -> None:
    assert ask(lab, "pub", lab.public_address("forward"), FORWARDED_PORT)[1] == lab.address("pub")


def test_ipv6_is_filtered_but_not_translated(lab: Laboratory) -> None:
    assert ask(lab, "six1", "relay.lab", 443)[1] == lab.address6("six1")
    assert ask(lab, "six1", lab.address("pub"), 443) == ["OSError"]  # no route
    assert ask(lab, "dual1", lab.address6("six1"), 443) == DROPPED
    assert ask(lab, "dual1", lab.address("pub"), 443)[1] == lab.public_address("dual")


def test_packets_that_leave_a_site_are_counted(lab: Laboratory) -> None:
    before = lab.packets_sent("reset")
    ask(lab, "reset1", lab.address("pub"), 443)
    assert lab.packets_sent("reset") > before


def test_peers_of_a_fleet_run_behind_their_routers(tmp_path: Path) -> None:
    plan = fleets.plan(f"test-sites-{os.getpid()}", [LinkShape(8e6, 8e6)] * 2, shaping="rates")
    hospital, home = replace(plan.peers[0], site="only443"), replace(plan.peers[1], site="v6")
    backend = NetnsBackend(replace(plan, peers=(hospital, home)), tmp_path)

    def output_of(node: str, *arguments: str) -> list[str]:
        process = fleets.process(tmp_path, node, "tests.testnet.mirror", *arguments)
        backend.start(node, replace(process, environment={"PYTHONPATH": str(ROOT)}))
        eventually(lambda: process.log.read_text().endswith("\n"), f"{node} has printed")
        return process.log.read_text().split()

    try:
        backend.build()
        assert output_of(BOOTSTRAP, "serve", "443") == ["up"]
        assert output_of("peer-1", "ask", plan.bootstrap, "443", "1")[1] == hospital.address
        seen = output_of("peer-2", "ask", sites.public_ipv6(plan.bootstrap), "443", "1")
        assert seen[1] == home.router.host_address6(1)
        assert "8Mbit" in backend.run_command("peer-1", ["tc", "class", "show", "dev", "eth0"], 60)
    finally:
        backend.remove()


def test_a_fleet_trains_although_no_site_can_be_dialled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(RUNS_VARIABLE, str(tmp_path / "runs"))
    fleet, summary = tmp_path / f"sites{os.getpid()}.toml", tmp_path / "summary.json"
    fleet.write_text(FLEET)
    assert main(["up", str(fleet), "--json", str(summary)]) == 0
    [round] = json.loads(summary.read_text())["rounds"]
    assert (round["closed_by"], round["hashes_equal"]) == ({"complete": 2}, True)

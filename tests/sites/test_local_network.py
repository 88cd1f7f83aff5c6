"""Peers find each other by multicast DNS, and open a port by UPnP, inside a site."""

import json
import re
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest

from benchmarks.harness.laboratory import Laboratory, laboratory
from p2pfl_torrent.cli.child_processes import ChildProcess
from p2pfl_torrent.config.swarm_secret import new_secret
from p2pfl_torrent.overlay.reach.port_mapping import LEASE_SECONDS
from tests.sites.programs import (
    NEEDS_LABORATORY,
    PATIENCE,
    ROOT,
    Programs,
    call,
    line_with,
    output_of,
)

pytestmark = NEEDS_LABORATORY

PORT = 4001
LOCAL_PEER = f"""
import json, pathlib, sys, tempfile, trio, warnings
from p2pfl_torrent import PeerConfig
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.peer.node.local_peer import open_local_peer

async def main():
    network = dict(listen=["/ip4/0.0.0.0/tcp/{PORT}"], upnp=sys.argv[1])
    config = PeerConfig.from_mapping(dict(network=network))
    async with open_local_peer(config, EventFeed(), pathlib.Path(tempfile.mkdtemp())) as local:
        print(json.dumps([local.id, local.addrs, local.traversal.addrs]))
        await trio.to_thread.run_sync(input)

warnings.showwarning = lambda message, *where: print(message)
trio.run(main)
"""
"""Opens what every peer opens before it looks for its swarm, until it reads a line."""
needs_miniupnpc = pytest.mark.skipif(not find_spec("miniupnpc"), reason="needs miniupnpc")


@pytest.fixture(scope="module")
def lab() -> Iterator[Laboratory]:
    with laboratory({"office": "cone", "home": "cone"}) as lab:
        yield lab


def test_two_peers_find_each_other_and_nothing_leaves_the_site(
    lab: Laboratory, programs: Programs, tmp_path: Path
) -> None:
    config = tmp_path / "swarm.yaml"
    config.write_text(
        "swarm: {name: digits}\nfederate: {client_num: 2, total_round_num: 2}\n"
        f"security: {{secret: {new_secret()}}}"
    )
    sent = lab.packets_sent("office")
    peers = [
        programs.start(
            f"office{n}", "-m", "p2pfl_torrent", "join", config, "--lan", "--plain",
            "--part", f"{n}/2", "--json", tmp_path / f"{n}.json",
        )
        for n in (1, 2)
    ]  # fmt: skip
    printed = "".join(map(output_of, peers))
    assert printed.count('looks for "digits" on this network') == 2
    assert re.search(r"found \S+ on this network, at 198\.19\.", printed)
    ours, theirs = (json.loads((tmp_path / f"{n}.json").read_text())["rounds"] for n in (1, 2))
    assert [report["members"] for report in ours] == [2, 2]
    assert ours[-1]["model_hash"] == theirs[-1]["model_hash"]
    assert lab.packets_sent("office") == sent


def start_router(lab: Laboratory, programs: Programs, *quirks: str) -> ChildProcess:
    addresses = (lab.sites["home"].private_address, lab.public_address("home"))
    router = programs.start("home", ROOT / "tests/sites/gateway.py", *addresses, *quirks)
    line_with(router, "up")
    return router


@needs_miniupnpc
@pytest.mark.parametrize("quirks", [(), ("taken", "permanent")], ids=["usual", "difficult"])
def test_a_port_of_the_router_is_open_while_the_peer_runs(
    lab: Laboratory, programs: Programs, quirks: tuple[str, ...]
) -> None:
    router = start_router(lab, programs, *quirks)
    peer = programs.start("home1", "-c", LOCAL_PEER, "true")
    outsider = programs.start("pub", "-m", "tests.sites.bare_host")
    peer_id, printed, announced = json.loads(peer.next_line(PATIENCE))
    _, port, lease = line_with(router, "add").split()
    assert (int(port) == PORT, int(lease)) == ((False, 0) if quirks else (True, LEASE_SECONDS))
    address = f"/ip4/{lab.public_address('home')}/tcp/{port}/p2p/{peer_id}"
    assert printed[0] == announced[0] == address
    call(outsider, "listen")
    assert call(outsider, "can_dial", peer_id, [address])
    peer.send_line("")
    assert router.next_line(PATIENCE) == f"delete {port}"


def test_the_router_is_left_alone_by_default(lab: Laboratory, programs: Programs) -> None:
    start_router(lab, programs)
    peer = programs.start("home1", "-c", LOCAL_PEER, "false")
    assert lab.public_address("home") not in peer.next_line(PATIENCE)
    assert "dnat" not in lab.run("home", ["nft", "list", "table", "ip", "translation"])


@needs_miniupnpc
def test_a_peer_warns_and_goes_on_if_no_router_offers_upnp(programs: Programs) -> None:
    peer = programs.start("home2", "-c", LOCAL_PEER, "true")
    assert "no port was opened, since no router on this network" in peer.next_line(PATIENCE)
    peer.send_line("")
    assert peer.wait(PATIENCE)
    assert peer.check()

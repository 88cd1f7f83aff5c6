"""`doctor` on the machine that runs the tests, where a peer can run."""

import json
import socket
from pathlib import Path

import pytest
import trio

from p2pfl_torrent import PeerConfig
from p2pfl_torrent.cli import main
from p2pfl_torrent.cli.machine_checks import check_configuration
from p2pfl_torrent.overlay.host import open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.peer.peer_identity import identity_of
from tests.overlay.hosts import know_name
from tests.peer.swarms import ANY_SECRET

STRANGER = "12D3KooWGQmdpzHXCqLno4mMxWXKNFQHASBeF99gTm2JR8Vu5Bdc"


@pytest.mark.thorough
@pytest.mark.timeout(400)
def test_only_a_taken_port_and_an_unreachable_bootstrap_node_are_broken(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))  # reserves the port without listening
        taken, closed = (f"/ip4/127.0.0.1/tcp/{s.getsockname()[1]}" for s in (server, silent))
        network = f"{{listen: [{taken}], bootstrap: [{closed}/p2p/{STRANGER}{ANY_SECRET}]}}"
        (tmp_path / "swarm.yaml").write_text(
            f"network: {network}\nstorage: {{run_dir: a/b}}\nbittorrent: {{timeout: 600}}\n"
            "federate: {mode: swarm}\n"
        )
        link = ["--model-size", "1000", "--rate", "5"]
        assert main(["doctor", "swarm.yaml", *link, "--json", "found.json"]) == 1
    output = capsys.readouterr()
    assert output.err == (
        "p2pfl-torrent: No peer can run here until this is fixed: listen, bootstrap.\n"
    )
    result = json.loads((tmp_path / "found.json").read_text())
    found = {finding["name"]: finding for finding in result["findings"]}
    assert not result["ok"]
    assert "Address already in use" in found["listen"]["text"]
    assert "Connection refused" in found["bootstrap"]["text"]
    assert found["timeout"]["state"] == "missing"
    assert "the deadline is 600 and should be 2000 or more." in found["timeout"]["text"]
    for name in ("Python", "torch", "libp2p", "127.0.0.1", "demo", "data", "run_dir"):
        assert found[name]["state"] == "works"
        assert name in output.out
    assert {"Docker", "namespaces", "GPU", "open files", "disk"} <= found.keys()
    assert {path.name for path in tmp_path.iterdir()} == {"swarm.yaml", "found.json"}


async def test_bootstrap_peers_are_contacted_as_join_does(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with open_host(Identity.ephemeral(), ["/ip4/127.0.0.1/tcp/0"]) as node:
        address = node.addrs()[0]
        by_name = address.replace("/ip4/127.0.0.1/", "/dns4/localhost/")
        unknown = address.replace("/ip4/127.0.0.1/", "/dns4/hub/")
        another = address.replace(node.peer_id, STRANGER)
        know_name(monkeypatch, "localhost", {socket.AF_INET: ["127.0.0.1"]})
        network = {"bootstrap": [address, by_name, unknown, another]}
        config = PeerConfig.from_mapping({"network": network})
        findings = await trio.to_thread.run_sync(lambda: list(check_configuration(config)))
    found = [(each.state, each.text) for each in findings if each.name == "bootstrap"]
    assert found[:2] == [("works", f"{address} answers"), ("works", f"{by_name} answers")]
    assert [state for state, _ in found[2:]] == ["broken", "broken"]
    assert f"{unknown}: this machine finds no host named hub" in found[2][1]
    assert f"{another}: the peer that answers there is {node.peer_id}" in found[3][1]


def test_a_peer_that_is_listed_itself_can_start_first(tmp_path: Path) -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))  # reserves the port without listening
        place = f"/ip4/127.0.0.1/tcp/{silent.getsockname()[1]}/p2p"
        network = {"bootstrap": [f"{place}/{identity_of(tmp_path)}", f"{place}/{STRANGER}"]}
        storage = {"state_dir": str(tmp_path)}
        config = PeerConfig.from_mapping({"network": network, "storage": storage})
        found = [each for each in check_configuration(config) if each.name == "bootstrap"]
    assert [each.state for each in found] == ["missing"]
    assert STRANGER in found[0].text

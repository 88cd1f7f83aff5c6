"""An unmodified relay of js-libp2p carries the rounds of two members that accept no connections."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pfl_torrent.cli.child_processes import ChildProcess
from tests.peer.network.test_hidden_members import (
    MODEL_BYTES,
    bootstrap_nodes,
    hidden_member,
    relays_used,
    running,
)

pytestmark = pytest.mark.slow

NODE_VERSION = 20
INSTALL = ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", "--fetch-retries=0"]
INSTALL_SECONDS = 120


@pytest.fixture(scope="module")
def relay_addresses(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[str]]:
    if not (shutil.which("node") and shutil.which("npm")):
        pytest.skip("js-libp2p needs Node.js and npm")
    version = subprocess.check_output(["node", "--version"], text=True).strip()
    if int(version[1:].partition(".")[0]) < NODE_VERSION:
        pytest.skip(f"js-libp2p needs Node.js {NODE_VERSION}, not {version}")
    folder = tmp_path_factory.mktemp("js") / "relay"
    shutil.copytree(Path(__file__).with_name("js_relay"), folder)
    try:
        subprocess.run(
            INSTALL, cwd=folder, check=True, capture_output=True, timeout=INSTALL_SECONDS
        )
    except subprocess.SubprocessError as error:
        pytest.skip(f"js-libp2p cannot be installed from npm's registry: {error}")
    with (folder / "errors").open("w+b") as errors:
        relay = ChildProcess("the relay", [str(folder / "relay.js")], errors, program=["node"])
        try:
            yield relay.next_line(60).split()
        finally:
            relay.end()


@pytest.mark.parametrize("uses_websocket", [False, True], ids=["tcp", "websocket"])
async def test_it_carries_the_rounds(relay_addresses: list[str], uses_websocket: bool) -> None:
    [relay] = [one for one in relay_addresses if ("/ws/" in one) == uses_websocket]
    async with bootstrap_nodes(1, rate=0) as nodes:
        members = [hidden_member(n, list(nodes), network={"relay_nodes": [relay]}) for n in (1, 2)]
        async with running(*members):
            pass
    for member in members:
        assert set(relays_used(member)) == {relay}
        assert member.swarm_member.statistics().bytes_relayed_down > 2 * MODEL_BYTES

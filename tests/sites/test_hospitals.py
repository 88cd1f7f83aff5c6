"""The README's program trains between two sites that let out only port 443, or only TLS."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.harness.laboratory import Laboratory, laboratory
from p2pfl_torrent.cli.child_processes import ProcessFailedError
from p2pfl_torrent.config.swarm_secret import without_secret
from tests.page_reader import blocks
from tests.sites.programs import NEEDS_LABORATORY, PATIENCE, ROOT, Programs, line_with

pytestmark = NEEDS_LABORATORY

SITES = {"a": "only443", "b": "only443", "c": "only443tls", "d": "only443tls"}
ROUNDS = 20  # as in the program


@pytest.fixture(scope="module")
def lab() -> Iterator[Laboratory]:
    with laboratory(SITES) as lab:
        yield lab


@pytest.fixture
def printed(programs: Programs, tmp_path: Path) -> dict[str, list[str]]:
    """The addresses of a new bootstrap node."""
    node = programs.start(
        "pub", "-m", "p2pfl_torrent", "bootstrap", "--listen", "/ip4/0.0.0.0/tcp/443",
        "--announce", "/dns4/relay.lab/tcp/443", "--json", tmp_path / "node.json",
    )  # fmt: skip
    line_with(node, "/p2p/")
    return json.loads((tmp_path / "node.json").read_text())


@pytest.fixture
def program(tmp_path: Path) -> Path:
    readme = blocks((ROOT / "README.md").read_text("utf-8"))
    [text] = [block.text for block in readme if block.marked("file") == "mine.py"]
    weights = "model.weight.detach().numpy().tobytes().hex()"
    show = f'if site.is_between_rounds: print(f"model {{len(site.reports)}}:", {weights})'
    with_weights = re.sub(r"(?m)^( +)site\.(step|sync)\(.*", rf"\g<0>\n\1{show}", text)
    saved = repr(str(tmp_path / "best.pt"))  # the programs run in the repository
    (tmp_path / "mine.py").write_text(with_weights.replace('"best.pt"', saved))
    return tmp_path / "mine.py"


@pytest.mark.parametrize(("hosts", "key"), [("a1 b1", "addrs"), ("c1 d1", "tls_addrs")])
def test_two_hospitals_train_through_the_bootstrap_node(
    programs: Programs, printed: dict[str, list[str]], program: Path, hosts: str, key: str
) -> None:
    peers = [programs.start(host, program, *printed[key]) for host in hosts.split()]
    rounds = range(1, ROUNDS + 1)
    ours, theirs = ([line_with(peer, f"model {n}:").split()[-1] for n in rounds] for peer in peers)
    assert ours == theirs
    assert len(set(ours)) == ROUNDS
    assert all(peer.wait(PATIENCE) and peer.check() for peer in peers)


def test_a_peer_behind_a_tls_firewall_is_told_the_other_address(
    programs: Programs, printed: dict[str, list[str]], tmp_path: Path
) -> None:
    (tmp_path / "swarm.yaml").write_text("topology: {max_connection_attempts: 1}")
    peer = programs.start(
        "c2", "-m", "p2pfl_torrent", "join", tmp_path / "swarm.yaml", "--part", "1/2",
        "--bootstrap", *printed["addrs"],
    )  # fmt: skip
    assert peer.wait(PATIENCE)
    other_address = without_secret(printed["tls_addrs"][0])
    with pytest.raises(ProcessFailedError, match=f"if its staff agree, use {other_address}"):
        peer.check()

"""The overlays that docs/specs/membership.md describes; other implementations draw the same."""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from p2pfl_torrent.core.membership.overlay_topology import neighbours, overlay_seed
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import TopologyTerms
from tests.core.small_routes import make_route

VECTORS = json.loads((Path(__file__).parents[2] / "vectors" / "overlay.json").read_text("utf-8"))
SEED, ROUND, ROSTER = VECTORS["seed"], VECTORS["round"], [PeerId(it) for it in VECTORS["roster"]]


@pytest.mark.parametrize("case", VECTORS["overlays"])
def test_the_overlay_has_these_edges(case: dict[str, Any]) -> None:
    terms = msgspec.convert(case["topology"], TopologyTerms)
    overlay = neighbours(ROSTER, terms, overlay_seed(SEED, terms, ROUND))
    assert {peer: sorted(others) for peer, others in overlay.items()} == case["neighbours"]


def test_a_receiver_draws_these_chunks() -> None:
    case = VECTORS["fragment"]
    full = TopologyTerms(type="full", connections=3, arity=2, custom_graph=(), members=())
    terms = ("fragment", case["fragment_share"], SEED, full, case["num_chunks"])
    mode = make_route(*terms, PeerId(case["receiver"]), ROSTER)
    assert list(mode.chunks_fetched_by(mode.local, PeerId(case["owner"]), ROUND)) == case["chunks"]

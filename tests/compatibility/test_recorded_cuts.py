"""Joins swarms with the terms that ``scripts/record_cuts.py`` recorded of released versions."""

import json
from pathlib import Path

from p2pfl_torrent.core.terms.genesis import decode_terms
from p2pfl_torrent.peer.joining.swarm_setup import adapt_setup
from scripts.record_cuts import new_setup, rows_of
from tests.compatibility.archives import each_recorded


@each_recorded("cuts.json")
def test_a_peer_takes_the_chunks_of_a_recorded_swarm(path: Path) -> None:
    for swarm in json.loads(path.read_text(encoding="utf-8")):
        ours = new_setup(swarm["members"], swarm["topology"])
        theirs = decode_terms(swarm["terms"].encode())
        assert rows_of(adapt_setup(ours.config, ours, theirs).layout) == swarm["rows"]


@each_recorded("cuts.json")
def test_a_new_swarm_has_other_terms_only_if_it_has_other_chunks(path: Path) -> None:
    """Otherwise earlier versions would be refused for nothing, or without the advice to upgrade."""
    for swarm in json.loads(path.read_text(encoding="utf-8")):
        ours = new_setup(swarm["members"], swarm["topology"])
        theirs = decode_terms(swarm["terms"].encode())
        if rows_of(ours.layout) == swarm["rows"]:
            assert ours.terms == theirs
        else:
            assert ours.terms.compression != theirs.compression

"""Every machine computes the recorded bits. ``make test-environments`` runs this in several."""

import json

import pytest
from blake3 import blake3

from p2pfl_torrent.core.model import zstd_frames
from p2pfl_torrent.core.round import arithmetic_check
from p2pfl_torrent.core.round.arithmetic_hashes import HASHES
from tests.system.whole_runs import RECORD, RUNS, hash_of_run

ADVICE = "if the arithmetic was changed on purpose, run python scripts/record_hashes.py"


def test_the_start_up_check_has_the_recorded_hashes() -> None:
    assert arithmetic_check.compute_hashes() == HASHES, ADVICE


@pytest.mark.parametrize("name", RUNS)
def test_a_whole_run_has_the_recorded_hash(name: str) -> None:
    assert hash_of_run(name) == json.loads(RECORD.read_bytes()).get(name), ADVICE


def test_an_average_is_packed_to_the_same_bytes() -> None:
    """The members that average a chunk in the mode ``reduce`` compare their packed files."""
    content = bytes(byte & 0x1F for byte in blake3().digest(150_000)) + bytes(range(256)) * 600
    frame = zstd_frames.pack_canonically(content + bytes(150_000))
    assert blake3(frame).hexdigest(8) == "b158211d6a2b980e"

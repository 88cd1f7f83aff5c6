"""A process is killed again and again while it downloads a checkpoint and applies patches."""

import random
import shutil
import signal

import pytest

from p2pfl_torrent.core.transfer.checkpoint_pieces import piece_offsets
from tests.forked import Program
from tests.peer.weights.weight_sites import CHANGE, SIZE

NUM_PIECES = len(piece_offsets(SIZE)) + 2 * len(piece_offsets(CHANGE.nbytes))


def kill_until_done(folder, rng, most_changes):
    """Return the number of kills, and the number of pieces that were stored."""
    stored = 0
    for kills in range(200):
        shutil.rmtree(folder / "a", ignore_errors=True)
        fatal = str(rng.randint(1, most_changes if stored < NUM_PIECES - 20 else 12))
        with Program("tests.peer.weights.killed_download", folder, fatal) as program:
            output, errors = program.communicate()
            stored += len(output.split())
            if not program.returncode:
                return kills, stored
            assert program.returncode == -signal.SIGKILL, errors
    raise AssertionError("the download makes no progress")


@pytest.mark.slow
def test_kills_during_a_download_lose_no_piece(tmp_path):
    kills, stored = kill_until_done(tmp_path, random.Random(0), 70)
    assert kills >= 8
    assert stored <= NUM_PIECES  # fewer if the second patch finds its pieces in the first

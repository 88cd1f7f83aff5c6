"""The guess of an epoch's length."""

import pytest

from p2pfl_torrent.core.program.pauses import EpochLengths, guess_epoch
from p2pfl_torrent.core.program.step_plan import StepPlan


@pytest.mark.parametrize(
    ("likely", "of_tokens", "guess"),
    [([50, 25], [25], 25), ([25, 12], [2, 1], 25), ([7], [25], 0), ([50], [0], 50)],
    ids=["divisor", "no divisor", "nothing fits", "few samples"],
)
def test_a_length_for_tokens_wins_only_if_it_keeps_the_likeliest_ends(likely, of_tokens, guess):
    assert guess_epoch(EpochLengths(likely, of_tokens), StepPlan(100, 50, None, 1)) == guess

"""The table of docs/reference/restarts.md, for four rounds of ten steps."""

import pytest

from p2pfl_torrent.core.program.resumption import (
    KeptTraining,
    Resumption,
    Weights,
    decide_resumption,
)
from p2pfl_torrent.core.program.step_plan import StepPlan

PLAN = StepPlan(total=40, rounds=4, steps_per_round=10, samples=1)
NOTHING = KeptTraining()
IN_MODEL = KeptTraining(is_in_model=True)
STORED = KeptTraining(is_stored=True)
UNDERWAY = KeptTraining(is_underway=True)

TRAINS_ROUND = Resumption(Weights.START)
LOSES_TRAINING = Resumption(Weights.START, loses_training=True)
SENDS_STORED = Resumption(Weights.STORED, exchanges=True)
ENDS_EXCHANGE = Resumption(Weights.START, exchanges=True)
AHEAD = Resumption(Weights.START, is_ahead=True)

TABLE = {
    "no checkpoint": (0, 2, STORED, TRAINS_ROUND),
    "an earlier checkpoint, and the last round is open": (10, 4, STORED, SENDS_STORED),
    "an earlier round": (7, 2, IN_MODEL, TRAINS_ROUND),
    "the round's start": (10, 2, STORED, TRAINS_ROUND),
    "within the round": (15, 2, IN_MODEL, Resumption(Weights.CHECKPOINT)),
    "within the round, from other weights": (15, 2, NOTHING, LOSES_TRAINING),
    "before the average": (20, 2, IN_MODEL, Resumption(Weights.CHECKPOINT, exchanges=True)),
    "stranded in the first round": (10, 1, STORED, SENDS_STORED),
    "stranded in the last round": (40, 4, STORED, SENDS_STORED),
    "stranded, and changed before the save": (20, 2, KeptTraining(True, True), SENDS_STORED),
    "stranded, and saved before the next call": (21, 2, STORED, SENDS_STORED),
    "stranded with overlap, a round later": (30, 2, UNDERWAY, ENDS_EXCHANGE),
    "published with overlap": (20, 2, UNDERWAY, ENDS_EXCHANGE),
    "the round's training is lost": (20, 2, NOTHING, LOSES_TRAINING),
    "the last round's training is lost": (
        40, 4, NOTHING, Resumption(Weights.START, exchanges=True, loses_training=True),
    ),
    "within the next round": (25, 2, IN_MODEL, LOSES_TRAINING),
    "the end of the next round": (30, 2, NOTHING, AHEAD),
    "further ahead": (31, 2, STORED, AHEAD),
    "beyond the last step": (41, 4, STORED, AHEAD),
}  # fmt: skip


@pytest.mark.parametrize(("step", "round", "kept", "expected"), TABLE.values(), ids=TABLE)
def test_a_restarted_site_follows_the_table(step, round, kept, expected):
    assert decide_resumption(PLAN, step, round, kept, is_restart=True) == expected


def test_a_first_start_never_exchanges_before_it_trains():
    for step, round, kept, _ in TABLE.values():
        assert not decide_resumption(PLAN, step, round, kept, is_restart=False).exchanges

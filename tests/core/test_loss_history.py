"""When a site's losses show that the swarm's model fails it."""

from __future__ import annotations

import math

import pytest

from p2pfl_torrent.core.loss_history import LossHistory, is_at_end, window_of


def history_of(rounds, window=1):
    history = LossHistory()
    for mean, end in rounds:
        history = history.after(mean, end, window)
    return history


def training(*, first=2.0, lowest, last):
    return [(first, first), *[(lowest, lowest)] * 3, (last, last)]


@pytest.mark.parametrize(
    ("rounds", "is_failing"),
    [
        (training(lowest=0.9, last=1.6), True),
        (training(lowest=1.2, last=1.7), False),
        (training(lowest=0.001, last=0.1), False),
        (training(first=2000, lowest=900, last=1600), True),
        (training(lowest=-1, last=1.6), False),
        (training(first=0, lowest=0, last=0), False),
        (training(lowest=0.9, last=1.6)[1:], False),
        ([(2.0, 0.5)] * 5, True),
        ([(0.01 * round, 0.01 * round) for round in range(1, 6)], False),
    ],
    ids=[
        "far above",
        "a small ratio",
        "a memorised site",
        "another scale",
        "a negative loss",
        "no loss",
        "too few rounds",
        "undone by every average",
        "a penalty that has never fallen",
    ],
)
def test_the_verdict(rounds, is_failing):
    assert history_of(rounds).is_failing == is_failing


def test_one_lucky_round_is_not_the_lowest_loss():
    history = history_of([(1, 1), (1, 0), (1, 1), (1, 1), (3, 1)], window=4)
    assert (history.lowest, history.last) == (0.75, 1.5)


@pytest.mark.parametrize("loss", [math.nan, math.inf])
def test_a_round_without_a_finite_loss_is_left_out(loss):
    assert history_of([(1, 1), (loss, 1), (1, loss)]) == history_of([(1, 1)])


def test_the_windows_of_a_run_and_of_a_round():
    assert [window_of(rounds) for rounds in (5, 20, 100)] == [1, 2, 10]
    assert [step for step in range(1, 31) if is_at_end(step, 30)] == [26, 27, 28, 29, 30]
    assert is_at_end(1, 1)

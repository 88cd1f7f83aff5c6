"""A checkpoint keeps its place when a loop resumes with another plan."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl_torrent.core.program.step_plan import PlanHistory, StepPlan

OLD = StepPlan(300, 20, 15, samples=300)


@pytest.mark.parametrize(
    ("new", "step", "expected"),
    [
        pytest.param(OLD, 180, 180, id="unchanged"),
        pytest.param(StepPlan(500, 20, 25, 500), 180, 300, id="more data"),
        pytest.param(StepPlan(500, 20, 25, 500), 184, 304, id="within a round"),
        pytest.param(StepPlan(500, 20, 25, 500), 300, 300, id="converted by the program"),
        pytest.param(StepPlan(500, 20, 25, 300), 180, 300, id="smaller batches"),
        pytest.param(StepPlan(500, 20, None, 500), 180, 300, id="divided evenly"),
        pytest.param(StepPlan(750, 30, 25, 500), 180, 300, id="more data and epochs"),
        pytest.param(StepPlan(100, 20, 5, 100), 180, 60, id="less data"),
        pytest.param(StepPlan(450, 30, 15, 300), 180, 180, id="more epochs"),
        pytest.param(StepPlan(900, 30, 30, 300), 180, 180, id="more and longer rounds"),
    ],
)
def test_a_checkpoint_is_placed_alike_at_each_restart(new, step, expected):
    history = PlanHistory(OLD)
    for _ in range(2):
        history = history.followed_by(new, step)
        assert history.place(step, round=13) == expected


@pytest.mark.parametrize("step", [70, 190], ids=["the site's count", "its own count"])
def test_a_shrunk_loop_resumes_from_a_later_checkpoint(step):
    plan = StepPlan(100, 20, 5, 100)
    history = PlanHistory(OLD).followed_by(plan, 180).followed_by(plan, step)
    assert history.place(step, round=15) == 70


@pytest.mark.parametrize(("rounds", "epochs"), [(100, 8), (100, 7), (100, 99), (9, 9), (5, 3)])
@pytest.mark.parametrize("epoch", [1, 2, 12, 13, 14, 25, 143])
def test_an_epoch_ends_in_the_same_round_whatever_its_length(rounds, epochs, epoch):
    total = epochs * epoch
    plan = StepPlan(total, rounds, None, 1).with_stops(range(epoch, total, epoch))
    for number in range(1, epochs + 1):
        round = number * rounds // epochs
        assert plan.end_of(round) == number * epoch
        assert plan.has_steps(round + 1)  # or the site would validate a later round's model
    assert total < rounds or all(map(plan.has_steps, range(1, rounds + 1)))


@given(st.integers(1, 30), st.integers(0, 60), st.lists(st.integers(0, 100)), st.integers(1, 30))
def test_any_stops_leave_each_round_a_step_and_the_past_as_it_was(rounds, more, stops, first):
    old = StepPlan(rounds + more, rounds, None, 1)
    first = min(first, rounds)
    plan = old.with_stops(stops, first)
    assert all(map(plan.has_steps, range(1, rounds + 1)))
    assert all(plan.end_of(round) == old.end_of(round) for round in (*range(first), rounds))


def test_with_more_epochs_than_rounds_each_round_ends_with_one():
    plan = StepPlan(90, 4, None, 1).with_stops(range(9, 90, 9))
    assert plan.ends == (27, 45, 72, 90)

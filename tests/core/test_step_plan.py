"""A checkpoint keeps its place when a loop resumes with another plan."""

import pytest

from p2pfl_torrent.core.step_plan import PlanHistory, StepPlan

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

"""The seeds pass with unequal machines too, with and without short rounds."""

import pytest

from tests.virtual.cases import with_min_work, with_slow_machines
from tests.virtual.deadline_cases import draw_deadline_case
from tests.virtual.fault_cases import draw_case


@pytest.mark.slow
@pytest.mark.parametrize("draw", [draw_case, draw_deadline_case])
@pytest.mark.parametrize(("seed", "min_work"), [(0, 0.1), (1, 0.1), (1, 1)])
def test_a_seed_passes_with_slow_machines(run, draw, seed, min_work):
    outcome = run(with_min_work(with_slow_machines(draw(seed)), min_work))
    print(*outcome.log, sep="\n")
    assert not outcome.problems

"""Whatever a loop's epochs and restarts, each call of ``site.sync()`` returns a common model."""

import pytest

from tests.virtual.drawn_loops import run_seeds

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "seeds", [pytest.param(range(3), marks=pytest.mark.first_level), range(3, 15)], ids=str
)
def test_all_sites_that_are_present_for_an_epoch_get_one_model(seeds):
    outcomes = list(run_seeds(seeds))
    assert [each["problems"] for each in outcomes] == [[]] * len(seeds)
    assert any(each["kills"] for each in outcomes)

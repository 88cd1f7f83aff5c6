"""The first fleet of each kind; ``python -m tests.runlog.page.followed_advice`` runs twenty."""

import pytest

from tests.runlog.page.followed_advice import check_fleet
from tests.runlog.page.run_plans import open_runner
from tests.runlog.page.slow_fleets import KINDS


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(len(KINDS)), ids=list(KINDS))
def test_explanations_hold_when_they_are_followed(seed, tmp_path):
    with open_runner() as runner:
        verdicts = check_fleet(seed, runner, tmp_path)
    assert {name: each.figures for name, each in verdicts.items() if not each.is_true} == {}

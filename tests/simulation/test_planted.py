"""The simulation finds each planted bug with the seed in the table."""

import pytest

from tests.simulation.planted import BUGS, Bug


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
def test_a_planted_bug_is_found(bug: Bug) -> None:
    violation = bug.run(bug.seed).violation
    assert violation
    assert "TypeError" not in violation  # the replaced method has other arguments by now

"""The settings that `init` chooses are no worse than plain averaging, for ordinary programs."""

import pytest

from tests.defaults.programs import PROGRAMS
from tests.defaults.swarm import PLAIN, SEEDS, TOLERANCE, settings_of_init, worst_scores

LEARNED = 40  # points of accuracy; guessing a digit gives 10


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_the_settings_of_init_do_no_harm(name):
    program = PROGRAMS[name].in_float64()
    plain = worst_scores(program, PLAIN, SEEDS[0])
    chosen = worst_scores(program, settings_of_init(), SEEDS[0])
    for score in plain:
        assert chosen[score] >= plain[score] - TOLERANCE, score
    assert chosen["accuracy"] > LEARNED

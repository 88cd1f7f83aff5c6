"""In real trainings, a site's losses show a model that fails it, and not one that is good."""

from dataclasses import replace

import pytest

from tests.defaults.failed_sites import CLOSE, FAR_BELOW, compare_program
from tests.defaults.programs import PROGRAMS
from tests.defaults.swarm import settings_of_init

pytestmark = pytest.mark.slow


def smallest_site(name, **changes):
    return compare_program(replace(PROGRAMS[name], **changes), 2, settings_of_init())[-1]


def test_a_site_far_below_pooled_training_is_warned():
    outcome = smallest_site("tiny-change")
    assert outcome.gap > FAR_BELOW
    assert outcome.history.is_failing


def test_a_memorised_site_is_not_warned_although_its_loss_has_tripled():
    # After twenty rounds, the factor is 4 to 7, depending on how the processor rounds.
    outcome = smallest_site("recomputed-statistics", rounds=20)
    assert outcome.gap <= CLOSE
    assert outcome.history.last > 3 * outcome.history.lowest
    assert not outcome.history.is_failing

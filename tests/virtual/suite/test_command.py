"""Each kind of ``python -m tests.virtual`` runs, and passes with its first small swarms."""

from itertools import count, islice

import pytest

from tests.virtual.__main__ import KINDS, draw_for, parse_options, run_seeds

pytestmark = pytest.mark.slow
MOST_SITES = 3  # larger swarms take long
# With each command's number of seeds in the first level.
COMMANDS = {
    "": 1,
    "--unequal": 1,
    "--min-work 0.1 --no-holds": 0,
    "--deadlines": 1,
    "--deadlines --unequal": 2,
    "--deadlines --min-work 0.1": 0,
    "--splits": 2,
    "--relayed": 1,
    "--power-cuts": 1,
    "--healthy": 1,
    "--unused-deadline": 1,
}


def test_no_kind_is_left_out():
    assert KINDS.keys() <= COMMANDS.keys()


@pytest.mark.parametrize(
    ("command", "place"),
    [
        pytest.param(
            command,
            place,
            marks=[pytest.mark.first_level] * (place < seeds),
            id=f"{command or 'faults'}, {place}",
        )
        for command, seeds in COMMANDS.items()
        for place in range(3)
    ],
)
def test_a_seed_passes(command, place, case_runner):
    options = parse_options(command.split())
    cases = (draw_for(options, seed, case_runner) for seed in count())
    small = (seed for seed, case in enumerate(cases) if len(case.trainings) <= MOST_SITES)
    options.seed = next(islice(small, place, None))
    assert not run_seeds(options, case_runner)

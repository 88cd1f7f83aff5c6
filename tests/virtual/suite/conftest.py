"""The tests in this folder use the harness in the folder above."""

from dataclasses import replace

import pytest

from tests.virtual.runner import open_runner

SEED_STEP = 1000  # keeps the runs of two values of TEST_SEEDS apart, also if a test has many seeds
MAX_ATTEMPTS = 10


@pytest.fixture(scope="module")
def case_runner():
    with open_runner() as run:
        yield run


@pytest.fixture
def run(case_runner, _seed):
    """A function that runs a case, and returns its outcome. ``TEST_SEEDS`` shifts its seed."""
    return lambda case: case_runner(replace(case, seed=case.seed + SEED_STEP * _seed))


@pytest.fixture
def provoke(run):
    """A function that returns the first outcome of a case in which a fault's cause has occurred.

    Any change to the peers' traffic gives a seed another run, so it tries the following seeds too.
    Its second argument finds the cause in the log, and must do so with or without the mend.
    """

    def provoke(case, has_cause):
        for attempt in range(MAX_ATTEMPTS):
            outcome = run(replace(case, seed=case.seed + attempt))
            log = "\n".join(outcome.log)
            if has_cause(log):
                print(log)
                return outcome
        pytest.fail(
            f"The fault's cause has not occurred with {MAX_ATTEMPTS} seeds: adapt the case."
        )

    return provoke

"""The tests in this folder use the harnesses in the folder above."""

import pytest

from tests.virtual.runner import open_runner


@pytest.fixture(scope="module")
def run():
    """A function that runs a case, and returns its outcome."""
    with open_runner() as run:
        yield run

"""Fixtures for the tests of peers."""

import pytest
from trio.testing import MockClock


@pytest.fixture
def clock() -> MockClock:
    """A clock that runs in real time, until a test raises its ``rate`` to skip a long wait."""
    return MockClock(rate=1.0)

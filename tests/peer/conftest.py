"""Fixtures for the tests of peers."""

from __future__ import annotations

import pytest
from trio.testing import MockClock


@pytest.fixture
def clock() -> MockClock:
    """A clock that runs in real time, until a test raises its ``rate`` to skip a long wait."""
    return MockClock(rate=1.0)

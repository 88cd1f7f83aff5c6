"""Fixtures for the tests of peers."""

from __future__ import annotations

import pytest
from trio.testing import MockClock

from tests.peer.skipping_clock import SkippingClock


@pytest.fixture
def clock() -> MockClock:
    """A clock that runs in real time, until a test raises its ``rate`` to skip a long wait."""
    return MockClock(rate=1.0)


@pytest.fixture
def skipping_clock() -> SkippingClock:
    """A clock that skips the time in which all peers wait. A test must name it as a parameter."""
    return SkippingClock()

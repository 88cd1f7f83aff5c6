"""The deadline that an exchange needs."""

import pytest

from p2pfl_torrent.core.adaptation.exchange_time import exchange_seconds, least_timeout


def test_a_link_receives_all_updates_one_after_the_other() -> None:
    assert exchange_seconds(5_000_000, 9, 2_500_000) == 18.0


@pytest.mark.parametrize(
    ("seconds", "timeout"),
    [(0.01, 1.0), (0.9, 1.2), (8.0, 10.0), (8.1, 11.0), (80.0, 100.0), (504.0, 630.0)],
)
def test_a_timeout_has_headroom_and_two_digits(seconds: float, timeout: float) -> None:
    assert least_timeout(seconds) == timeout

"""The account of the privacy loss, against figures of the library dp-accounting."""

import json
from pathlib import Path
from typing import Any

import pytest

from p2pfl_torrent.core.privacy.accounting import PrivacyAccount

CASES = json.loads((Path(__file__).parents[2] / "vectors" / "privacy.json").read_text())["cases"]
EMPTY = PrivacyAccount(0, 0.0)


@pytest.mark.parametrize("case", CASES)
def test_epsilon_is_that_of_dp_accounting(case: dict[str, Any]) -> None:
    account = EMPTY
    for _ in range(case["updates"]):
        account = account.with_update(case["noise_multiplier"])
    assert account.updates == case["updates"]
    for sensitivity, expected in ((1.0, case["epsilon"]), (2.0, case["record_epsilon"])):
        epsilon = account.epsilon(case["delta"], sensitivity)
        assert epsilon == pytest.approx(expected, rel=1e-3)
        assert epsilon <= expected + 1e-6  # the library rounds its distribution pessimistically


def test_nothing_is_lost_before_the_first_update() -> None:
    assert EMPTY.epsilon(1e-5) == 0.0


def test_four_updates_cost_as_much_as_one_with_half_the_noise() -> None:
    four = EMPTY.with_update(2.0).with_update(2.0).with_update(2.0).with_update(2.0)
    assert four.epsilon(1e-5) == EMPTY.with_update(1.0).epsilon(1e-5)


@pytest.mark.parametrize("multiplier", [1e-3, 1e6])
@pytest.mark.parametrize("delta", [1e-300, 0.1])
def test_extreme_settings_give_a_finite_epsilon(multiplier: float, delta: float) -> None:
    assert 0 <= PrivacyAccount(2**31, 2**31 / multiplier**2).epsilon(delta, 2.0) < 1e17

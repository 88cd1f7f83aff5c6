"""Which of several addresses is used. The attempts are simulated on a virtual clock."""

import pytest
import trio
from trio.testing import MockClock

from p2pfl_torrent.overlay.connection.dialing import (
    CONNECTION_ATTEMPT_DELAY,
    FALLBACK_DELAY,
    MAX_ADDRESSES,
    DialError,
    happy_eyeballs,
)


class Addresses:
    """Attempts for addresses such as ``"0.1 ok"``: the seconds until the result, and the result."""

    def __init__(self) -> None:
        self.tried: list[tuple[float, str]] = []
        self.reached: list[str] = []

    async def __call__(self, address: str) -> None:
        self.tried.append((round(trio.current_time(), 3), address))
        seconds, answer = address.split()
        await trio.sleep(float(seconds))
        if answer != "ok":
            raise DialError(f"{answer} after {seconds} s")
        self.reached.append(address)


@pytest.mark.parametrize(
    ("addresses", "reached", "seconds"),
    [
        (["0.1 ok", "0.1 ok"], ["0.1 ok"], 0.1),
        (["0.1 no", "0.1 ok"], ["0.1 ok"], 0.2),  # after a failure, the next attempt starts at once
        # A slow attempt does not delay the next one.
        (["9 ok", "0.1 ok"], ["0.1 ok"], CONNECTION_ATTEMPT_DELAY + 0.1),
        (["9 no", "9 no", "0.1 ok"], ["0.1 ok"], 2 * CONNECTION_ATTEMPT_DELAY + 0.1),
    ],
)
async def test_first_successful_attempt_is_used(
    addresses: list[str], reached: list[str], seconds: float, autojump_clock: MockClock
) -> None:
    attempts = Addresses()
    assert await happy_eyeballs(addresses, attempts) is None
    assert attempts.reached == reached
    assert trio.current_time() == pytest.approx(seconds)


async def test_all_failures_are_returned(autojump_clock: MockClock) -> None:
    failures = await happy_eyeballs(["0.3 refused", "0.1 unreachable"], Addresses())
    assert failures == ["refused after 0.3 s", "unreachable after 0.1 s"]


async def test_number_of_tried_addresses_is_limited(autojump_clock: MockClock) -> None:
    attempts = Addresses()
    failures = await happy_eyeballs(["0 no"] * 1000, attempts)
    assert len(attempts.tried) == MAX_ADDRESSES
    assert failures is not None
    assert len(failures) == MAX_ADDRESSES


@pytest.mark.parametrize(
    ("direct", "reached", "seconds"),
    [
        (["0.9 ok"], "0.9 ok", 0.9),
        (["0.1 no", "0.1 no"], "0.05 ok", 0.25),
        (["9 ok"], "0.05 ok", FALLBACK_DELAY + 0.05),
        ([], "0.05 ok", 0.05),
    ],
)
async def test_fallbacks_wait_for_the_other_addresses(
    direct: list[str], reached: str, seconds: float, autojump_clock: MockClock
) -> None:
    attempts = Addresses()
    assert await happy_eyeballs(direct, attempts, fallbacks=["0.05 ok"]) is None
    assert attempts.reached == [reached]
    assert trio.current_time() == pytest.approx(seconds)


async def test_a_fallback_is_tried_again_until_the_addresses_have_failed(autojump_clock) -> None:
    attempts = Addresses()
    assert await happy_eyeballs(["6 no"], attempts, fallbacks=["0 no"])
    assert attempts.tried == [(0, "6 no"), (1, "0 no"), (3, "0 no"), (5, "0 no")]
    assert trio.current_time() == 6


async def test_a_fallback_is_tried_again_while_another_one_hangs(autojump_clock) -> None:
    attempts = Addresses()
    assert await happy_eyeballs([], attempts, fallbacks=["0 no", "3 no"])
    assert attempts.tried == [(0, "0 no"), (0, "3 no"), (2, "0 no")]
    assert trio.current_time() == 3

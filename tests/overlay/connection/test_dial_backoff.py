"""However often callers dial, a firewall's block expires, and a restarted site is found."""

import errno
import math
from contextlib import suppress

import pytest
import trio

from p2pfl_torrent.overlay.connection.dial_backoff import DialBackoff

IP = "198.18.0.1"
PORT = 4001


class Port:
    """A port that opens at some time. With ``limit``, it is behind a rule like ``ufw limit``."""

    def __init__(self, opens_at=0.0, limit=None):
        self.opens_at = opens_at
        self.counted = []
        self._limit = limit

    async def open(self, ip, port):
        while True:
            now = trio.current_time()
            self.counted.append(now)
            if not self._limit or sum(now - time <= 30 for time in self.counted) < 6:
                break
            self.counted.append(now)
            if self._limit != errno.ETIMEDOUT:
                raise OSError(self._limit, "blocked")
            await trio.sleep(1)
        if now < self.opens_at:
            raise ConnectionRefusedError


async def connected_at(backoff, port, ip=IP, between=lambda: None):
    with trio.move_on_after(400):
        while True:
            with suppress(OSError):
                await backoff.connect(port.open, ip, PORT)
                return trio.current_time()
            between()
            await trio.sleep(0.25)
    return math.inf


@pytest.mark.parametrize("limit", [errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ETIMEDOUT])
async def test_a_block_expires_although_the_member_keeps_returning(limit, autojump_clock):
    port = Port(limit=limit)
    backoff = DialBackoff()
    for _ in range(5):
        await backoff.connect(port.open, IP, PORT)
    addresses = [f"/ip4/{IP}/tcp/{PORT}"]
    assert (
        30 < await connected_at(backoff, port, between=lambda: backoff.skip_pause(addresses)) < 60
    )


@pytest.mark.parametrize(("away", "delay"), [(1, 1), (6, 3), (300, 12)])
async def test_a_site_that_restarts_is_found_soon(away, delay, autojump_clock):
    assert await connected_at(DialBackoff(), Port(away)) <= away + delay


async def test_loopback_has_no_pauses(autojump_clock):
    assert await connected_at(DialBackoff(), Port(50), "127.0.0.1") == 50


@pytest.mark.parametrize(
    ("address", "is_skipped"),
    [
        (f"/ip4/{IP}/tcp/{PORT}", True),
        (f"/dns/site.example/tcp/{PORT}/wss", True),
        (f"/ip4/{IP}/tcp/{PORT}0", False),
        (f"/ip4/198.18.0.2/tcp/{PORT}", False),
    ],
)
async def test_a_member_that_has_returned_is_dialled_at_once(address, is_skipped, autojump_clock):
    port = Port(math.inf)
    backoff = DialBackoff()
    with pytest.raises(ConnectionRefusedError):
        await backoff.connect(port.open, IP, PORT)
    port.opens_at = 0
    backoff.skip_pause([address])
    assert (await connected_at(backoff, port) == 0) == is_skipped


class RebootingPort(Port):
    """Refuses until its machine goes down after six seconds, and is then silent until it opens."""

    async def open(self, ip, port):
        if trio.current_time() > 6:
            await trio.sleep_until(self.opens_at)
        await super().open(ip, port)


async def served_at(port):
    """Return when a caller that waits for its turns has connected."""
    backoff = DialBackoff()
    with trio.fail_after(400):
        while True:
            with suppress(OSError), trio.move_on_after(10):
                await backoff.connect(port.open, IP, PORT)
                return trio.current_time()
            await backoff.next_turn("relay", [f"/ip4/{IP}/tcp/{PORT}"])


@pytest.mark.parametrize("away", [21, 45, 100])
async def test_a_reboot_is_not_taken_for_a_firewall(away, autojump_clock):
    port = RebootingPort(away)
    assert await served_at(port) <= away + 1
    assert len(port.counted) > 5, "the refusals must have reached a firewall's limit"


async def test_a_block_that_refusals_have_caused_expires_too(autojump_clock):
    assert 30 < await served_at(Port(10, limit=errno.ETIMEDOUT)) < 180


async def test_attempts_that_fail_after_the_dial_slow_down_until_one_lasts(autojump_clock):
    backoff = DialBackoff()
    for _ in range(20):
        await backoff.next_turn("relay", [])
    assert 100 < trio.current_time() < 220
    await trio.sleep(60)
    with trio.fail_after(1):
        await backoff.next_turn("relay", [])

"""Dials are shared by all callers and go on after a caller gives up."""

from collections.abc import Sequence

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from p2pfl_torrent.overlay.connection.dialing import DIAL_TIMEOUT, MAX_DIALS, Dialer, DialError

AT = ["/ip4/127.0.0.1/tcp/1"]


class Network:
    """Completes all dials when ``answers`` is set."""

    def __init__(self) -> None:
        self.dialled: list[tuple[str, tuple[str, ...]]] = []
        self.answers = trio.Event()
        self.failure: str | None = None

    async def dial(self, peer: str, addresses: Sequence[str]) -> None:
        self.dialled.append((peer, tuple(addresses)))
        await self.answers.wait()
        if self.failure is not None:
            raise DialError(self.failure)


async def test_dial_goes_on_after_its_caller_timed_out(
    autojump_clock: MockClock,
) -> None:
    network = Network()
    dials = Dialer(network.dial)
    async with trio.open_nursery() as nursery:
        with pytest.raises(DialError, match=r"did not answer within 2 s"):
            await dials.connect(nursery, "a", AT, 2.0)
        nursery.start_soon(dials.connect, nursery, "a", AT, 2.0)
        await wait_all_tasks_blocked()
        network.answers.set()
    assert network.dialled == [("a", tuple(AT))]


async def test_dial_goes_on_after_its_caller_was_cancelled(autojump_clock: MockClock) -> None:
    network = Network()
    dials = Dialer(network.dial)
    async with trio.open_nursery() as nursery:
        with trio.move_on_after(1.0):
            await dials.connect(nursery, "a", AT, 10.0)
        network.answers.set()
        await dials.connect(nursery, "a", AT, 1.0)
    assert len(network.dialled) == 1


async def test_addresses_of_a_second_caller_are_tried_after_a_failure() -> None:
    network = Network()
    network.failure = "nobody there"
    network.answers.set()
    dials = Dialer(network.dial)
    async with trio.open_nursery() as nursery:
        with pytest.raises(DialError, match="nobody there"):
            await dials.connect(nursery, "a", AT, 1.0)
        with pytest.raises(DialError, match="nobody there"):
            await dials.connect(nursery, "a", ["/ip4/127.0.0.1/tcp/2"], 1.0)
    assert [addresses for _, addresses in network.dialled] == [
        tuple(AT),
        ("/ip4/127.0.0.1/tcp/2",),
    ]


async def test_number_and_duration_of_dials_are_limited(autojump_clock: MockClock) -> None:
    network = Network()
    dials = Dialer(network.dial)
    async with trio.open_nursery() as nursery:
        for number in range(MAX_DIALS):
            with pytest.raises(DialError):
                await dials.connect(nursery, str(number), AT, 0.0)
        await wait_all_tasks_blocked()
        with pytest.raises(DialError, match="being dialled already"):
            await dials.connect(nursery, "one more", AT, 1.0)
        with pytest.raises(DialError, match=f"within {DIAL_TIMEOUT:g} s"):
            await dials.connect(nursery, "0", AT, 2 * DIAL_TIMEOUT)
    assert len(network.dialled) == MAX_DIALS


async def test_new_addresses_do_not_wait_for_a_dial_that_hangs(autojump_clock: MockClock) -> None:
    async def dial(peer: str, addresses: Sequence[str]) -> None:
        if addresses == AT:
            await trio.sleep_forever()

    dials = Dialer(dial)
    async with trio.open_nursery() as nursery:
        with pytest.raises(DialError):
            await dials.connect(nursery, "a", AT, 0.1)
        await dials.connect(nursery, "a", ["/ip4/127.0.0.1/tcp/2"], 1.0)
        nursery.cancel_scope.cancel()


async def test_callers_stop_waiting_when_the_peer_connects_by_itself(
    autojump_clock: MockClock,
) -> None:
    dials = Dialer(Network().dial)
    async with trio.open_nursery() as background:
        async with trio.open_nursery() as callers:
            callers.start_soon(dials.connect, background, "a", AT, 10.0)
            await wait_all_tasks_blocked()
            dials.peer_connected("a")
        assert trio.current_time() == 0
        background.cancel_scope.cancel()

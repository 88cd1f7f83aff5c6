"""A peer that fails while it joins raises within seconds, wherever the error comes from."""

import inspect
import sys
import threading
import time
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path

import pytest
import torch
import trio

import p2pfl_torrent
from p2pfl_torrent import AsyncPeer, P2PFLWarning, Peer
from p2pfl_torrent.peer import peer_runner
from p2pfl_torrent.peer.member.swarm_member import SwarmMember
from tests.example_counts import scaled
from tests.peer.swarms import forget_sites, until

PACKAGE = str(Path(p2pfl_torrent.__file__).parent)
LIMIT = 5.0  # seconds from the error to the end of the peer


class InjectedError(Exception):
    pass


class Awaits:
    """Lists the places at which the newcomer's joining task awaits, and fails at one of them."""

    def __init__(self, failing=None):
        self.places = {}
        self.task = None
        self.failed_at = None
        self.on_failure = lambda: None
        self._failing = failing

    def _on_call(self, frame, event, argument):
        code = frame.f_code
        if not (code.co_flags & inspect.CO_COROUTINE and frame.f_lineno == code.co_firstlineno):
            return
        caller = frame.f_back
        if not caller.f_code.co_filename.startswith(PACKAGE) or code.co_name == "__aexit__":
            return
        if trio.lowlevel.current_task() is self.task:
            place = caller.f_code.co_filename.removeprefix(PACKAGE), caller.f_lineno
            self.places[place] = None
            if place == self._failing:
                self.failed_at = trio.current_time()
                self.on_failure()
                raise InjectedError  # which also ends the tracing

    @contextmanager
    def watched(self):
        self.task = trio.lowlevel.current_task()
        before = sys.gettrace()
        sys.settrace(self._on_call)
        try:
            yield
        finally:
            sys.settrace(before)


@asynccontextmanager
async def waiting_peer():
    """Yield a peer that waits for a second one."""

    async def wait_for_newcomer():
        async with first:
            await trio.sleep_forever()

    forget_sites()
    async with trio.open_nursery() as nursery:
        first = AsyncPeer({"peers": 2}, torch.nn.Linear(2, 2))
        nursery.start_soon(wait_for_newcomer)
        await until(lambda: bool(first.addrs))
        yield first
        nursery.cancel_scope.cancel()


async def join_with(awaits):
    """Let a peer join one that waits. Returns the seconds from any error to the peer's end."""
    async with waiting_peer() as first:
        newcomer = AsyncPeer({"peers": 2, "address": first.addrs}, torch.nn.Linear(2, 2))
        with trio.CancelScope() as scope:
            async with AsyncExitStack() as stack:
                with suppress(InjectedError), awaits.watched():
                    await stack.enter_async_context(newcomer)
                ended_at = trio.current_time()
                scope.cancel()
    return None if awaits.failed_at is None else ended_at - awaits.failed_at


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")
async def test_an_error_at_any_await_ends_the_joining_within_seconds():
    await join_with(sound := Awaits())
    stride = max(1, len(sound.places) // scaled(12))  # TEST_EXAMPLES=2000 tries all
    places = list(sound.places)[::-stride]

    seconds = {place: await join_with(Awaits(place)) for place in places}

    fired = {place: each for place, each in seconds.items() if each is not None}
    assert len(sound.places) > 50
    assert len(fired) > len(places) / 2  # the others depend on the order of the tasks
    assert {place: each for place, each in fired.items() if each > LIMIT} == {}


def join_blocking(awaits, address):
    """As ``join_with``, for a ``Peer``."""
    newcomer = Peer({"peers": 2, "address": address}, torch.nn.Linear(2, 2))
    run = newcomer._thread._run_peer
    failed_at = []

    @asynccontextmanager
    async def run_watched(*arguments):
        async with AsyncExitStack() as stack:
            with awaits.watched():
                await stack.enter_async_context(run(*arguments))
            yield

    awaits.on_failure = lambda: failed_at.append(time.monotonic())
    newcomer._thread._run_peer = run_watched
    with suppress(InjectedError), newcomer:
        assert not failed_at, "the error was lost"
        newcomer.stop()
    assert not newcomer._thread.is_abandoned
    return time.monotonic() - failed_at[0] if failed_at else None


@pytest.mark.slow
@pytest.mark.real_time
@pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")
async def test_an_error_at_any_await_ends_a_blocking_peer_with_all_its_tasks():
    async def join(awaits):
        async with waiting_peer() as first:
            return await trio.to_thread.run_sync(join_blocking, awaits, first.addrs)

    await join(sound := Awaits())
    places = list(sound.places)[:: -max(1, len(sound.places) // scaled(6))]

    seconds = {place: await join(Awaits(place)) for place in places}

    fired = {place: each for place, each in seconds.items() if each is not None}
    assert len(fired) > len(places) / 2
    assert {place: each for place, each in fired.items() if each > LIMIT} == {}


async def test_an_async_peer_names_the_error_and_the_task_that_holds_it_back(monkeypatch):
    may_end = trio.Event()

    async def hanging_disk():
        with trio.CancelScope(shield=True):
            await may_end.wait()

    async def fail_while_the_disk_hangs(member, advice_if_alone):
        member.nursery.start_soon(hanging_disk)
        raise InjectedError("its cause")

    async def join():
        with pytest.raises(InjectedError):
            async with AsyncPeer({"peers": 2}, torch.nn.Linear(2, 2)):
                pass

    monkeypatch.setattr(SwarmMember, "join", fail_while_the_disk_hangs)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(join)
        try:
            with pytest.warns(P2PFLWarning, match="its cause.*hanging_disk") as issued:
                await until(lambda: bool(issued))
        finally:
            may_end.set()


def test_a_task_that_cannot_be_cancelled_does_not_hold_the_error_back(monkeypatch):
    may_end = threading.Event()

    async def fail_while_the_disk_hangs(member, advice_if_alone):
        is_hanging = threading.Event()

        def hang():
            is_hanging.set()
            may_end.wait()

        member.nursery.start_soon(trio.to_thread.run_sync, hang)
        await trio.to_thread.run_sync(is_hanging.wait)
        raise InjectedError

    monkeypatch.setattr(SwarmMember, "join", fail_while_the_disk_hangs)
    monkeypatch.setattr(peer_runner, "CLOSING_SECONDS", 0.0)
    peer = Peer({"peers": 2}, torch.nn.Linear(2, 2))
    try:
        with pytest.raises(InjectedError), peer:
            pass
    finally:
        may_end.set()
        peer._thread._wait_for_end()

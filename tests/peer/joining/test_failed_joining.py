"""A peer that fails while it joins raises within seconds, wherever the error comes from."""

import inspect
import sys
import threading
from contextlib import AsyncExitStack, contextmanager, suppress
from pathlib import Path

import pytest
import torch
import trio

import p2pfl_torrent
from p2pfl_torrent import AsyncPeer, Peer
from p2pfl_torrent.peer import peer_runner
from p2pfl_torrent.peer.member.swarm_member import SwarmMember
from tests.example_counts import scaled
from tests.peer.swarms import until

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


async def join_with(awaits):
    """Let a peer join one that waits. Returns the seconds from any error to the peer's end."""

    async def wait_for_newcomer():
        async with first:
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        first = AsyncPeer({"peers": 2}, torch.nn.Linear(2, 2))
        nursery.start_soon(wait_for_newcomer)
        await until(lambda: bool(first.addrs))
        newcomer = AsyncPeer({"peers": 2, "address": first.addrs}, torch.nn.Linear(2, 2))
        async with AsyncExitStack() as stack:
            with suppress(InjectedError), awaits.watched():
                await stack.enter_async_context(newcomer)
            ended_at = trio.current_time()
            nursery.cancel_scope.cancel()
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


def test_a_task_that_cannot_be_cancelled_does_not_hold_the_error_back(monkeypatch):
    may_end = threading.Event()

    async def fail_while_the_disk_hangs(member):
        is_hanging = threading.Event()

        def hang():
            is_hanging.set()
            may_end.wait()

        member._nursery.start_soon(trio.to_thread.run_sync, hang)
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

"""Runs one async function on virtual time, and then gives the process its real world back."""

import gc
import socket
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import numpy.random  # now, because its import draws from os.urandom
import pytest
import torch
import trio

from p2pfl_torrent.core.user_events import ChunkReceived, PeerEvent
from p2pfl_torrent.overlay.swarm_registry import SwarmRegistry
from p2pfl_torrent.peer.model.program_sensor import ProgramSensor
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.protocols.member_protocol import RequestLimit
from p2pfl_torrent.runlog import recorder
from tests.virtual.network import Machine
from tests.virtual.timeline import PROCESS, Process, draw_held_share, restoring_trio
from tests.virtual.world import World

LONGEST_TEST = 900.0  # seconds of virtual time
SHOWN_EVENTS = 60
IP = "198.18.0.1"
LOOPBACK_DELAY = 25e-6  # seconds


class TemporaryWorld(World):
    """All peers of the function share one machine, and reach each other by loopback."""

    def __init__(self, seed: str) -> None:
        super().__init__()
        self.timeline.held_share = draw_held_share(seed)
        self._seed = seed
        self._feeds: dict[int, int] = {}  # for the id of each peer's feed, the peer's number
        self._events: deque[tuple[float, int, PeerEvent]] = deque(maxlen=SHOWN_EVENTS)

    def run(self, function: Callable[[], Awaitable[Any]], limit: float = LONGEST_TEST) -> Any:
        """As ``trio.run``. The test fails if the function takes more than ``limit`` seconds."""
        with ExitStack() as stack:
            stack.enter_context(restoring_trio())
            patch = stack.enter_context(pytest.MonkeyPatch.context())
            self.install(patch.setattr)
            self._replace_kept_clocks(patch)
            self._replace_threads(patch)
            self._record_events(patch)
            patch.setattr(socket, "create_server", self.network.create_server)
            if gc.isenabled():  # when a collection happens depends on the tests before this one
                gc.disable()
                stack.callback(gc.enable)
            return trio.run(self._run_with_limit, function, limit, clock=self.timeline)

    def last_events(self) -> Iterator[str]:
        """Describe the peers' last events. Peers are numbered in the order of their first."""
        for when, peer, event in self._events:
            yield f"{when:8.3f} peer {peer}: {event!r:.300}"

    async def _run_with_limit(self, function: Callable[[], Awaitable[Any]], limit: float) -> Any:
        self.begin(self._seed)
        torch.manual_seed(self.entropy.getrandbits(32))
        numpy.random.seed(self.entropy.getrandbits(32))
        self.network.add(Machine(IP, rate=1e9, delay=LOOPBACK_DELAY))
        PROCESS.set(Process(IP))
        with trio.move_on_after(limit):
            return await function()
        pytest.fail(f"the test has not ended after {limit:.0f} s of virtual time", pytrace=False)

    def _replace_kept_clocks(self, patch: pytest.MonkeyPatch) -> None:
        """Replace the real clocks that the package has taken as default arguments."""
        patch.setitem(SwarmRegistry.__init__.__kwdefaults__, "wall_clock", time.time)
        patch.setattr(RequestLimit.__init__, "__defaults__", (time.thread_time,))
        patch.setattr(ProgramSensor.__init__, "__defaults__", (time.monotonic, time.thread_time))

    def _replace_threads(self, patch: pytest.MonkeyPatch) -> None:
        start = threading.Thread.start

        def start_unless_ours(thread: threading.Thread) -> None:
            if str(getattr(thread._target, "__module__", "")).startswith("p2pfl_torrent"):
                pytest.fail(f"the thread {thread.name!r} needs the mark real_time on this test")
            start(thread)

        def call(function: Callable[..., Any], *arguments: object, **_: object) -> Any:
            return function(*arguments)

        patch.setattr(threading.Thread, "start", start_unless_ours)
        patch.setattr(trio.from_thread, "run_sync", call)  # jobs run in trio's own thread
        patch.setattr(
            recorder, "threading", SimpleNamespace(Thread=_RunsAtJoin, Event=threading.Event)
        )

    def _record_events(self, patch: pytest.MonkeyPatch) -> None:
        deliver = EventFeed.deliver

        def record_and_deliver(feed: EventFeed, event: PeerEvent, t: float | None = None) -> None:
            if not isinstance(event, ChunkReceived):
                peer = self._feeds.setdefault(id(feed), len(self._feeds) + 1)
                self._events.append((self.timeline.now, peer, event))
            deliver(feed, event, t)

        patch.setattr(EventFeed, "deliver", record_and_deliver)


class _RunsAtJoin:
    """Stands for the thread of a run directory, which is then written when the peer leaves."""

    def __init__(self, target: Callable[[], None], **_: object) -> None:
        self.join = target

    def start(self) -> None:
        pass

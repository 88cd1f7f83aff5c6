"""Delivers a peer's events to subscribers in any thread, without ever waiting for them."""

import math
import re
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from p2pfl_torrent.config import PeerConfig, SiteNames
from p2pfl_torrent.core.program.advice import FOR_ROUNDS, Advice
from p2pfl_torrent.core.user_events import (
    PeerEvent,
    RoundStarted,
    StorageChanged,
    WarningIssued,
    with_site_names,
)
from p2pfl_torrent.peer.outputs.event_logging import log_event
from p2pfl_torrent.peer.outputs.user_warnings import UserWarnings
from p2pfl_torrent.wording import joined, name_order

DEFAULT_BACKLOG = 10_000  # events that a slow subscriber may lag behind: at most some 20 MB

_PEER_LIST = re.compile(r"(?<![\w/])12D3KooW\w{44}(, 12D3KooW\w{44})* and 12D3KooW\w{44}")


class Subscription(Iterator[PeerEvent]):
    """A blocking iterator over a peer's events. It ends when the peer has stopped.

    Attributes:
        missed: number of events that were dropped, oldest first, because this subscriber was too
            slow.
    """

    def __init__(self, backlog: int) -> None:
        self.missed = 0
        self._events: deque[tuple[float, PeerEvent]] = deque(maxlen=backlog)
        # Blocks enter the lock itself: Ctrl-C in a condition's ``__enter__`` can leave it held.
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._ended = False

    @property
    def has_events(self) -> bool:
        """Whether an event is waiting."""
        return bool(self._events)

    def put(self, event: PeerEvent, t: float) -> None:
        """Add an event that happened at Unix time ``t``. Called by the feed."""
        with self._lock:
            if len(self._events) == self._events.maxlen:
                self.missed += 1
            self._events.append((t, event))
            self._changed.notify()

    def end(self) -> None:
        """No more events will come."""
        with self._lock:
            self._ended = True
            self._changed.notify_all()

    def drain(self) -> list[PeerEvent]:
        """Return all events since the last call, without waiting."""
        return [event for _, event in self.drain_timed()]

    def drain_timed(self) -> list[tuple[float, PeerEvent]]:
        """As ``drain``, with the Unix time of each event."""
        with self._unlocked_on_interrupt(), self._lock:
            events = list(self._events)
            self._events.clear()
            return events

    def __next__(self) -> PeerEvent:
        with self._unlocked_on_interrupt(), self._lock:
            while not self._events:
                if self._ended:
                    raise StopIteration
                self._changed.wait()
            return self._events.popleft()[1]

    @contextmanager
    def _unlocked_on_interrupt(self) -> Iterator[None]:
        """Release the lock if an interrupt came between taking it and the block."""
        try:
            yield
        except KeyboardInterrupt, SystemExit:
            with suppress(RuntimeError):  # this thread does not hold it
                self._lock.release()
            raise


class EventFeed:
    """Delivers each event to all subscriptions.

    Args:
        names: are added to events about members, and replace the PeerIds in warnings and in
            Python's logging.

    Attributes:
        warnings: keeps the events `WarningIssued` until the user's thread issues them.
        advice: the phrases that fit the way in which the program drives its peer.
        describe_room: returns what to add to the report of a full disk.
        are_rounds_printed: as for ``log_event``.
    """

    def __init__(self, names: SiteNames | None = None) -> None:
        self.names = names or SiteNames(PeerConfig())
        self._with_names = self.names.in_text
        self.warnings = UserWarnings()
        self.advice = FOR_ROUNDS
        self.describe_room: Callable[[], str] | None = None
        self.are_rounds_printed = False
        self._subscriptions: list[Subscription] = []
        self._postponed: tuple[RoundStarted, float] | None = None
        self._lock = threading.Lock()
        self._ended = False

    def set_advice(self, advice: Advice) -> None:
        """Word the peer's advice with these phrases from now on."""
        self.advice = advice

    def subscribe(self, backlog: int = DEFAULT_BACKLOG) -> Subscription:
        """Subscribe to all events from now on."""
        subscription = Subscription(backlog)
        with self._lock:
            if self._ended:
                subscription.end()
            self._subscriptions.append(subscription)
        return subscription

    def emit(self, event: PeerEvent, *, is_urgent: bool = False) -> None:
        """Send an event to every subscriber and to Python's logging.

        A warning of a topic that was already warned of is dropped.

        Args:
            is_urgent: issue a warning at once, as the user's thread may be blocked for long.
        """
        if isinstance(event, WarningIssued):
            message = _PEER_LIST.sub(self._sort_by_name, self.advice.in_text(event.message))
            event = replace(event, message=self._with_names(message))
            if not self.warnings.add(event, is_urgent=is_urgent):
                return
        elif isinstance(event, StorageChanged) and event.change == "full" and self.describe_room:
            event = replace(event, detail=f"{event.detail} {self.describe_room()}")
        self.deliver(event)

    def deliver(self, event: PeerEvent, t: float | None = None) -> None:
        """As ``emit``, but a warning is not issued: the user has already seen it."""
        event = with_site_names(event, self.names.shown)
        log_event(event, self._with_names, are_rounds_printed=self.are_rounds_printed)
        t = time.time() if t is None else t
        for subscription in self._subscriptions:
            subscription.put(event, t)

    def postpone(self, start: RoundStarted) -> None:
        """Keep the start of a round, with its time, until ``release`` or the next start."""
        self.release()
        self._postponed = start, time.time()

    def release(self, before: float = math.inf) -> None:
        """Deliver the postponed start, if it is that of a round before ``before``."""
        if (postponed := self._postponed) is not None and postponed[0].round < before:
            self._postponed = None
            self.deliver(*postponed)

    def _sort_by_name(self, peers: re.Match[str]) -> str:
        """Sort a list of PeerIds by their sites' names, which the core does not know."""
        listed = re.split(r", | and ", peers[0])
        if all(self._with_names(peer) == peer for peer in listed):
            return peers[0]
        return joined(sorted(listed, key=lambda peer: name_order(self._with_names(peer))))

    def end(self) -> None:
        """End all subscriptions: the peer has stopped."""
        with self._lock:
            self._ended = True
            for subscription in self._subscriptions:
                subscription.end()

"""Shows a peer's progress while the user's program waits for it: ``show_progress``."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.run_length import rounds_in_view
from p2pfl_torrent.core.user_events import PeerEvent, RoundFinished, WaitingForMembers
from p2pfl_torrent.peer.member.swarm_member import SwarmMember
from p2pfl_torrent.peer.outputs.error_output import repeat_at_exit
from p2pfl_torrent.peer.peer_runner import PeerRunner
from p2pfl_torrent.runlog.history.own_site import OwnSite

if TYPE_CHECKING:
    from p2pfl_torrent.runlog.view.status_line import CallStatus, StatusLine

INTERVAL = 0.25  # seconds between two updates of the status
IDLE = 10  # the model may rest for less than this part of the run, as while gradients accumulate

JOINING = "joins the swarm"
EXCHANGING = "shares its update"
SUMMING = "waits for the other sites' part of a mean or sum"
LEAVING = "stays in case others still need the model"
UNTRAINED = (
    "round {}: the model has not changed since the round began, so this site contributes nothing. "
    "Check that your loop trains in every round, and the same model object that the peer was given."
)
NEVER_TRAINED = (
    "This site has not changed the model in any round. Its updates have counted, but the model has "
    "learned nothing from its data. Check that its loader has batches: with drop_last, a small "
    "data set has none. A site that should not train passes num_samples=0."
)


def open_status_line() -> AbstractContextManager[StatusLine]:
    """Open a status line. Rich is imported only now, since a silent peer does not need it."""
    from p2pfl_torrent.runlog.view import status_line

    return status_line.open_status_line()


def _utc_time(seconds: int) -> str:
    """Format a Unix time. On Windows, ``fromtimestamp`` would fail for far dates."""
    when = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=seconds)
    return f"{when:%Y-%m-%d %H:%M:%S} UTC"


class ProgressOutput:
    """Prints only inside ``shown``, so that the program's own bars have the terminal otherwise."""

    def __init__(self, runner: PeerRunner, *, is_on: bool) -> None:
        self._runner = runner
        feed = runner.feed
        self._last_line = feed.warnings.about_result
        self._events = feed.subscribe() if is_on else None
        feed.are_rounds_printed = is_on
        self._reported: set[str] = set()  # advice
        self._site = OwnSite(
            feed.names.shown,
            lambda rounds: runner.member.seconds_for(rounds),
            _utc_time,
        )
        self._snapshot: PeerStatistics | None = None
        self._has_reported_idling = False
        self._idle_rounds = 0  # the last ones, in a row
        self._has_trained = False
        if is_on:
            repeat_at_exit(self._last_line)

    @property
    def _member(self) -> SwarmMember:
        return self._runner.member

    @property
    def is_on(self) -> bool:
        """Whether progress is shown."""
        return self._events is not None

    def print(self, text: str) -> None:
        """Print a line, if progress is shown."""
        if self._events is not None:
            with open_status_line() as line:
                line.print(text)

    @contextmanager
    def shown(self, activity: str) -> Iterator[None]:
        """Show the progress during the block, from a thread: a slow terminal must delay no peer."""
        if self._events is None:
            yield
            return
        stop, began = threading.Lock(), time.monotonic()  # unlike an Event, a lock survives Ctrl-C
        stop.acquire()
        self._snapshot = None

        def run(line: StatusLine, status: CallStatus) -> None:
            while not stop.acquire(timeout=INTERVAL):
                self._handle_events(line, time.monotonic() - began)
                if self._runner.addrs:  # ``on_address`` prints first
                    status.show(self._snapshot, time.monotonic() - began)
                if activity == EXCHANGING:
                    # Without waiting: trio's thread may be waiting for the end of this one.
                    self._runner.call_soon(self._take_snapshot, idempotent=True)
            self._handle_events(line, time.monotonic() - began)

        with open_status_line() as line:
            status = line.begin_call(activity, self._site)
            thread = threading.Thread(target=run, args=(line, status), name="progress", daemon=True)
            try:
                with suppress(RuntimeError):  # Python starts no thread while it finalises
                    thread.start()
                yield
            finally:
                stop.release()
                if thread.is_alive():
                    thread.join()

    def check_training(self, is_untrained: Callable[[], bool]) -> None:
        """Print a line once updates lack training, and a last line if none has any."""
        if self._events is None:
            return
        last_line = self._last_line
        if not is_untrained():
            self._has_trained = True
            self._idle_rounds = 0
            if NEVER_TRAINED in last_line:
                last_line.remove(NEVER_TRAINED)
            return
        self._idle_rounds += 1
        if (
            not self._has_reported_idling
            and self._idle_rounds >= rounds_in_view(self._runner.config.rounds) // IDLE
        ):
            self._has_reported_idling = True
            self.print(UNTRAINED.format(self._member.round))
        if self._idle_rounds > 1 and not self._has_trained and NEVER_TRAINED not in last_line:
            last_line.append(NEVER_TRAINED)  # one such update alone may come from a restart

    def show_round(self, report: RoundReport, *, is_complete: bool = False) -> None:
        """Print the line of a round now; its event may reach the feed only later."""
        if self._events is not None and (is_complete or not self._member.reports.holds(report)):
            with open_status_line() as line:
                self._handle_events(line, 0.0)
                for text in self._site.handle_event(RoundFinished(report)):
                    line.print(text)

    def _handle_events(self, line: StatusLine, seconds: float) -> None:
        if self._events is not None:
            for event in self._events.drain():
                for text in self._site.handle_event(self._with_advice(event), seconds):
                    line.print(text)

    def _with_advice(self, event: PeerEvent) -> PeerEvent:
        """Add to a wait what the user can do about it, the first time that there is something."""
        if not isinstance(event, WaitingForMembers) or event.advice:
            return event
        advice = self._runner.advice_while_waiting(event)
        if advice in self._reported:
            return event
        self._reported.add(advice)
        return replace(event, advice=advice)

    def _take_snapshot(self) -> None:
        self._snapshot = self._runner.snapshot()

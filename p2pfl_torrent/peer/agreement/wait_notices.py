"""Reports which sites an agreement waits for, why, and for how long."""

from __future__ import annotations

from collections.abc import Callable, Collection

import trio

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.lifecycle.gathering import LATER_REMINDER
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.peer.joining.refusals import MAX_REASON, MAX_REPORTS
from p2pfl_torrent.peer.joining.swarm_discovery import parse_nodes
from p2pfl_torrent.wording import duration, printable, some_of

QUIET_SECONDS = 3.0  # in which sites that start together fail to reach each other
QUIET_ATTEMPTS = 2  # that may fail only because two sites lead at once
MAX_PROBLEMS = 16  # that are kept and shown of all unlisted peers together


class WaitNotices:
    """Prints a line when a wait changes.

    Args:
        expected: the number of sites; 0 if this site only waits for a member with the result.

    Attributes:
        deadline: when the wait ends.
    """

    def __init__(
        self, config: PeerConfig, local: PeerId, expected: int, show: Callable[[str], None]
    ) -> None:
        self._seconds = config.federate.join_timeout
        self._began = trio.current_time()
        self.deadline = self._began + self._seconds
        listed = dict.fromkeys([*config.swarm.sites.values(), *config.security.allow])
        self._others = [peer for peer in listed if peer != local]
        self._expected = expected
        self._show = show
        self._local = local
        self._failed_attempts = 0
        self._problems: dict[PeerId, str] = {}
        self._known = {local, *listed, *parse_nodes(config.network.bootstrap)}
        self._shown: dict[PeerId | None, set[str]] = {}  # all strangers share the key None
        self._last_wait = ""
        self._remind_at = self._began

    def note(self, peer: PeerId, problem: str) -> None:
        """Keep why a peer does not take part; an empty text withdraws that."""
        self._problems.pop(peer, None)
        if problem and (peer in self._known or len(self._problems) < MAX_PROBLEMS):
            self._problems[peer] = printable(problem)

    def note_failed_attempt(self, reason: str) -> None:
        """Keep why an attempt that this site has led gave no result."""
        self._failed_attempts += 1
        if self._failed_attempts > QUIET_ATTEMPTS:
            self.note(self._local, f"The last attempt to agree failed: {reason}.")

    def note_refusal(self, peer: PeerId, reason: str) -> None:
        """Print at once that this site has refused a peer."""
        problem = printable(f"{peer} was refused: {reason[:MAX_REASON]}")
        self.note(peer, problem)
        self._show_once(peer, problem)

    def show_news(self, present: Collection[PeerId]) -> None:
        """Print what has changed, given the other sites that are here."""
        now = trio.current_time()
        wait = self._describe(present)
        if wait != self._last_wait or now >= self._remind_at:
            self._last_wait = wait
            self._remind_at = now + LATER_REMINDER
            self._show(f"waits up to {duration(round(self.deadline - now))} to agree: {wait}")
        if now >= self._began + QUIET_SECONDS:
            for peer, problem in self._known_first():
                self._show_once(peer, problem)

    def _known_first(self) -> list[tuple[PeerId, str]]:
        return sorted(self._problems.items(), key=lambda item: item[0] not in self._known)

    def _show_once(self, peer: PeerId, problem: str) -> None:
        is_known = peer in self._known
        shown = self._shown.setdefault(peer if is_known else None, set())
        if problem not in shown and len(shown) < (MAX_REPORTS if is_known else MAX_PROBLEMS):
            shown.add(problem)
            self._show(problem)

    def describe_timeout(self, present: Collection[PeerId]) -> str:
        """Return the error for the end of the wait."""
        problems = (text for peer, text in self._known_first() if peer not in present)
        return (
            f"There was no agreement within {self._seconds:g} s (federate.join_timeout): "
            f"{self._describe(present)}. Start all sites, each with the same call of agree. "
            f"{next(problems, '')}"
        ).rstrip()

    def _describe(self, present: Collection[PeerId]) -> str:
        if not self._expected:
            return "a member that has the run's agreement must be running"
        text = f"{1 + len(present)} of {self._expected} sites are here"
        missing = [peer for peer in self._others if peer not in present]
        return f"{text}; missing: {some_of(missing)}" if missing else text

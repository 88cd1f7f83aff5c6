"""Reports to a peer's user which peers could not join through it, and which are still missing."""

from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace

import trio

from p2pfl_torrent.config import PeerConfig, SiteNames, explain_differences
from p2pfl_torrent.config.term_differences import (
    advise_on_agreement,
    protects_more,
)
from p2pfl_torrent.core.agreement.meeting_terms import is_meeting
from p2pfl_torrent.core.errors import RemoteProtocolError, shorten
from p2pfl_torrent.core.membership.member_messages import Join
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import Genesis, Terms, decode_genesis, decode_terms
from p2pfl_torrent.core.terms.meanings import AGREED
from p2pfl_torrent.core.user_events import JoinRefused, PeerEvent, WaitingForMembers, WarningIssued
from p2pfl_torrent.overlay.connection.dialing import OTHER_KEY
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.wording import some_of

ADAPTING_SECONDS = 3.0  # a peer that adopts the swarm's terms asks again within this time
MAX_STRANGERS = 16  # peers without a name or a place on the list whose refusals are reported
MAX_REPORTS = 8  # for one peer
MAX_REASON = 2000  # characters; the samples of a long value in ``same`` take up to 800
OTHER_NAME = "swarm.name is"  # begins ``other_swarm_reason``
NO_MODEL = ""  # ``Terms.model`` of ``doctor`` and ``agree``, which only ask for the terms


class Refusals:
    """Turns refused requests into the event `JoinRefused`, once for each peer and reason.

    It serves a peer from the search for its swarm on. Call ``compare_with`` before any request.

    Args:
        start_soon: starts the task that reports, if a peer is refused before ``run`` is called.

    Attributes:
        is_between_runs: returns whether this peer has done its last round, or waits for sites
            that are in another run. Another swarm's name is then not reported.
    """

    def __init__(
        self,
        config: PeerConfig,
        emit: Callable[[PeerEvent], None],
        start_soon: Callable[[Callable[[], Awaitable[None]]], None],
    ) -> None:
        self._present: Callable[[], Collection[str]] = tuple
        self.is_between_runs: Callable[[], bool] = lambda: False
        self._start_soon = start_soon
        self._is_reporting = False
        self._emit = emit
        self._names = SiteNames(config)
        listed = dict.fromkeys([*config.swarm.sites.values(), *config.security.allow])
        self._expected = [PeerId(peer) for peer in listed]
        self._reported: dict[PeerId, list[str]] = {}
        self._pending: dict[PeerId, tuple[float, Join | str]] = {}
        self._wake = trio.Event()

    def compare_with(self, terms: Terms, genesis: Genesis) -> None:
        """Set this peer's terms, with the configured schedule, and the swarm that it offers."""
        self._terms = terms
        self._genesis = genesis

    def follow_swarm(
        self, present: Callable[[], Collection[str]], is_between_runs: Callable[[], bool]
    ) -> None:
        """Serve a swarm from now on. ``present`` returns the peers in it, this one included."""
        self._present = present
        self.is_between_runs = is_between_runs

    def join_received(self, join: Join, peer: PeerId) -> None:
        """Note a request to join. Only a peer's last one counts, as it may adapt its terms.

        Raises:
            RemoteProtocolError: the terms in the request are malformed.
        """
        if join.record:  # a member's
            self._pending.pop(peer, None)
        elif not is_meeting(decode_terms(join.terms)):  # by which ``agree`` finds bootstrap nodes
            self._note(peer, join)

    def not_admitted(self, peer: PeerId, reason: str) -> None:
        """Note that a peer has presented no valid credential."""
        self._note(peer, reason)

    def _note(self, peer: PeerId, what: Join | str) -> None:
        if not self._is_reporting and not self._reason_for(what):
            self._pending.pop(peer, None)
            return
        strangers = (self._pending.keys() | self._reported.keys()).difference(self._expected)
        has_room = peer in self._expected or peer in strangers or len(strangers) < MAX_STRANGERS
        if has_room and len(self._reported.get(peer, ())) < MAX_REPORTS:
            due = trio.current_time() + ADAPTING_SECONDS
            if peer in self._pending and self._reason_for(what).startswith(OTHER_NAME):
                due = self._pending[peer][0]  # a peer that waits for another run keeps asking
            self._pending[peer] = due, what
            self._wake.set()
            if not self._is_reporting:
                self._is_reporting = True
                self._start_soon(self._report_forever)

    async def run(self) -> None:
        """Report refusals until cancelled, unless an earlier refusal has started a task for it."""
        if not self._is_reporting:
            self._is_reporting = True
            try:
                await self._report_forever()
            finally:
                self._is_reporting = False

    async def _report_forever(self) -> None:
        while True:
            while self._pending:
                peer = min(self._pending, key=lambda each: self._pending[each][0])
                if trio.current_time() < (due := self._pending[peer][0]):
                    await trio.sleep_until(due)
                else:
                    self._report(peer, self._pending.pop(peer)[1])
            await self._wake.wait()
            self._wake = trio.Event()

    def report_now(self) -> None:
        """Report all refusals without waiting for the peers to adapt, since this peer stops."""
        while self._pending:
            peer, (_, what) = self._pending.popitem()
            self._report(peer, what)

    def _report(self, peer: PeerId, what: Join | str) -> None:
        reason = self._names.in_text(self._reason_for(what))[:MAX_REASON]
        if reason.startswith(OTHER_NAME) and self.is_between_runs():
            return
        # A site in ``agree`` registers as joining, so that a node relays for it.
        is_absent = peer not in self._present() or AGREED in reason
        if reason and is_absent and reason not in self._reported.get(peer, ()):
            self._reported.setdefault(peer, []).append(reason)
            self._emit(JoinRefused(peer, reason))

    def _reason_for(self, what: Join | str) -> str:
        try:
            return what if isinstance(what, str) else self._reason(what)
        except RemoteProtocolError:
            return ""

    def _reason(self, join: Join) -> str:
        """Say why a request has failed; empty if it has not."""
        ours = self._terms
        theirs = decode_terms(join.terms)
        if theirs.name != ours.name:
            return other_swarm_reason(ours.name, theirs.name)
        if theirs.model == NO_MODEL:
            return ""
        if theirs in (ours, self._genesis.terms):
            proposed = decode_genesis(join.genesis) if join.genesis else self._genesis
            if ours.start_weights == "same" and proposed.initial_hash != self._genesis.initial_hash:
                return (
                    "it has other start weights, and federate.start_weights is same. If the "
                    "swarm's weights are the wrong ones, docs/how-to/privacy.md says how to "
                    "replace them."
                )
            return ""
        differences = explain_differences(ours, theirs)
        if protects_more(theirs, ours):
            return (
                f"{differences}. Its settings protect more: stop this site, and start it with the "
                "swarm's current file."
            )
        if protects_more(ours, theirs):
            return f"{differences}. It needs the swarm's current file."
        if ours.secure_sums and self._genesis.has_open_rounds and ours.is_compatible(theirs):
            if theirs.rounds.total < ours.rounds.total:
                return (
                    f"{differences}. With secure sums, it needs a step in each round: let it take "
                    "more steps, or set rounds at every site."
                )
        advice = advise_on_agreement(ours, theirs) or "Both sites need the same file and program."
        return f"{differences}. {advice}"

    def with_absent(self, event: PeerEvent) -> PeerEvent:
        """Add to a `WaitingForMembers` who is missing; return other events as they are."""
        if not isinstance(event, WaitingForMembers):
            return event
        return replace(
            event, missing=self._absent(self._expected), refused=self._absent(self._reported)
        )

    def _absent(self, peers: Collection[PeerId]) -> tuple[PeerId, ...]:
        present = self._present()
        return tuple(peer for peer in peers if peer not in present)

    def describe_absent(self) -> str:
        """Return sentences about the peers that are missing or were refused; empty if none is."""
        missing = [self._names.of(peer) for peer in self._absent(self._expected)]
        sentence = f"Missing: {some_of(missing)}." if missing else ""
        return f"{sentence} {self.describe_refused()}".strip()

    def describe_refused(self) -> str:
        """Return why one absent peer was refused, a listed one if possible; empty if none was."""
        if not (refused := self._absent(self._reported)):
            return ""
        peer = min(refused, key=lambda each: each not in self._expected)
        return f"{self._names.of(peer)} was refused: {self._reported[peer][-1]}"


def other_swarm_reason(ours: str, theirs: str) -> str:
    """Return the reason for refusing a peer that has asked for a swarm of another name."""
    return (
        f"{OTHER_NAME} {ours!r} here and {shorten(theirs)!r} there. Both sites need the file of "
        "the same run."
    )


def warn_of_other_key(config: PeerConfig, feed: EventFeed, peer: PeerId, reason: str) -> None:
    """Warn if a request has failed because an unknown key answers at a named site's address."""
    sites = config.swarm.sites.values()
    has_address = any(f"/p2p/{peer}" in address for address in config.network.bootstrap)
    _, found, answered = reason.partition(f"{OTHER_KEY} ")
    if found and peer in sites and has_address and not answered.startswith(tuple(sites)):
        message = (
            f"A peer with an unknown key answers at the address of {peer}, so that site cannot be "
            "reached. Check its address in network.bootstrap, and that it has its identity.key."
        )
        feed.emit(WarningIssued(f"other key {peer}", message), is_urgent=True)

"""Takes a suspicion from a failed probe, through further witnesses, to a verdict."""

from collections.abc import Callable

from p2pfl_torrent.core.membership.contacts import Contacts
from p2pfl_torrent.core.membership.failure_detector import (
    FailureDetector,
)
from p2pfl_torrent.core.membership.failure_votes import NUM_CONFIRMERS, FailureVotes, SuspicionState
from p2pfl_torrent.core.membership.member_table import MemberTable
from p2pfl_torrent.core.membership.membership_effects import (
    GossipStatements,
    MembershipEffect,
)
from p2pfl_torrent.core.membership.own_record import OwnRecord
from p2pfl_torrent.core.membership.statements import (
    ACTIVE,
    VERSION,
    Suspicion,
    encode_batch,
    sign_statement,
)
from p2pfl_torrent.core.peers import PeerId

CIRCUIT_GRACE = 1.0  # further seconds before a verdict, since a circuit needs a second handshake


class Suspicions:
    """One peer's part in the suspicions of other members, as a witness or as a confirmer.

    Args:
        effects: the list to which its gossip is added.
        on_change: called with a member whose status may have changed.

    Attributes:
        declared_dead_at: when this peer last gave a verdict on each member.
    """

    def __init__(
        self,
        own: OwnRecord,
        table: MemberTable,
        votes: FailureVotes,
        detector: FailureDetector,
        contacts: Contacts,
        effects: list[MembershipEffect],
        on_change: Callable[[PeerId], None],
    ) -> None:
        self.declared_dead_at: dict[PeerId, float] = {}
        self._local = own.peer
        self._own = own
        self._table = table
        self._votes = votes
        self._detector = detector
        self._contacts = contacts
        self._effects = effects
        self._on_change = on_change
        # Members that were asked to confirm a suspicion and have been silent since this time.
        self._silent_confirmers: dict[PeerId, float] = {}
        self._circuit_due_at: dict[PeerId, float] = {}

    def expect_circuit(self, peer: PeerId, now: float) -> None:
        """Put off this peer's own verdict, for as long as a connection through a relay takes."""
        usual = self._detector.probe_timeout(peer) + self._detector.policy.confirm_grace
        self._circuit_due_at[peer] = now + usual + CIRCUIT_GRACE

    def suspect(self, subject: PeerId, now: float) -> None:
        """Publish a suspicion of the subject, and ask other members to confirm it."""
        record = self._table.get(subject)
        if record is None or self._local in self._table.witnesses(subject):
            return
        suspicion = Suspicion(VERSION, self._table.swarm, subject, record.incarnation, self._local)
        signed = sign_statement(suspicion, self._own.sign)
        state = self._votes.suspicions.setdefault(subject, SuspicionState(opened_at=now))
        state.is_ours = True
        if self._table.add(signed):
            # An overloaded peer is probably wrong, and gossip costs all members CPU time.
            if not self._detector.health.is_failing:
                self._effects.append(GossipStatements(encode_batch([signed])))
            self._ask_confirmers(subject, state)
        self._on_change(subject)

    def advance(self, subject: PeerId, state: SuspicionState, now: float) -> None:
        """Declare a suspected member dead when its time to refute is over.

        If there are not enough witnesses yet, ask further members to probe it.
        """
        if not self._votes.is_confirmed(subject):
            state.confirmed_at = None
            self._retry_confirmation(subject, state, now)
            return
        if state.confirmed_at is None:
            state.confirmed_at = now
        if now < state.confirmed_at + self._detector.scaled_timeout(
            self._detector.policy.confirm_grace
        ):
            return
        is_quiet = self._detector.silence(subject, now) >= self._detector.policy.suspect_after
        if self._detector.seen_since(subject, state.confirmed_at) and not is_quiet:
            self._contacts.probe(subject)  # it is alive, and the probe has the suspicions to refute
            return
        if state.is_ours and now < self._circuit_due_at.get(subject, now):
            return
        self._votes.declare_dead(subject)
        self.declared_dead_at[subject] = now
        self._on_change(subject)

    def _retry_confirmation(self, subject: PeerId, state: SuspicionState, now: float) -> None:
        """Involve two more confirmers each time that ``confirm_retry`` has passed."""
        interval = self._detector.scaled_timeout(self._detector.policy.confirm_retry)
        if now < state.opened_at + (state.num_retries + 1) * interval:
            return
        state.num_retries += 1
        if state.is_ours:
            self._reprobe_confirmers(subject, state)
            self._ask_confirmers(subject, state)
        elif self.should_probe(subject, state):
            self._contacts.probe(subject)

    def _ask_confirmers(self, subject: PeerId, state: SuspicionState) -> None:
        """Send the suspicions to the members that should confirm them.

        A few random members get them as well, because gossip may have run through the subject.
        """
        suspicions = self._table.suspicion_bytes(subject)
        confirmers = self._votes.confirmers(subject, state)[NUM_CONFIRMERS * state.num_retries :]
        for peer in confirmers:
            if peer != self._local:
                self._contacts.sync(peer, suspicions)
        self._contacts.send_to_random(suspicions, exclude={subject, *confirmers})

    def _reprobe_confirmers(self, subject: PeerId, state: SuspicionState) -> None:
        """Probe the confirmers from which nothing was received since they were asked.

        They may be dead as well.
        """
        for peer in self._votes.confirmers(subject, state)[: NUM_CONFIRMERS * state.num_retries]:
            if peer != self._local and not self._detector.seen_since(peer, state.opened_at):
                self._silent_confirmers[peer] = state.opened_at
                self._contacts.probe(peer)

    def should_probe(self, subject: PeerId, state: SuspicionState) -> bool:
        """Whether this peer should probe a member that others suspect."""
        if self._own.status != ACTIVE or state.is_ours:
            return False
        return self._detector.is_watched(subject) or self._votes.is_confirmer(subject, state)

    def should_suspect(self, peer: PeerId, now: float) -> bool:
        """Whether to suspect a peer, now that a probe of it has failed."""
        if not self._votes.is_present(peer):
            return self._votes.lacks_own_vote(peer)
        if self._detector.should_suspect(peer, now):
            return True
        asked_at = self._silent_confirmers.pop(peer, None)
        if asked_at is not None and not self._detector.seen_since(peer, asked_at):
            return True
        state = self._votes.suspicions.get(peer)
        if state is None or self._detector.seen_since(peer, state.opened_at):
            return False
        is_quiet = self._detector.silence(peer, now) >= self._detector.policy.probe_after / 2
        return is_quiet or not self._detector.is_watched(peer)

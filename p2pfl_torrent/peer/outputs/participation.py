"""Says in how many rounds each member has counted, and how well."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Set

from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.membership.activity import short_id
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.program.advice import FOR_ROUNDS
from p2pfl_torrent.core.record.record import Record
from p2pfl_torrent.core.round.lost_training import LAST_ROUND
from p2pfl_torrent.core.round_account import Outcome, RoundAccount, combine
from p2pfl_torrent.core.terms.genesis import RoundTerms
from p2pfl_torrent.core.user_events import Participation, WarningIssued
from p2pfl_torrent.wording import named


def participation(
    life: Lifecycle, tally: RoundCounts, named_sites: Iterable[str], overdue: Collection[PeerId]
) -> Iterator[Participation | WarningIssued]:
    """Yield the counts, and a warning if the final model lacks a member that counts only at times.

    They come from the record, which also has the rounds that this peer has missed.

    Args:
        overdue: the members that are connected, but whose answers no longer arrive in time.
    """
    record = tally.record
    rounds = record.rounds()
    counts, known = tally.totals()
    if not counts:
        return
    terms = life.round_terms
    membership = life.membership
    joined = {PeerId(each.peer) for each in membership.member_table if each.joined_round}
    lost = (joined & membership.dead()) - membership.revoked()
    # A member that has failed in its first training is in no round of the record.
    began = {PeerId(r.peer) for r in membership.member_table if 0 < r.joined_round < life.round}
    began -= membership.revoked()
    members = sorted({*counts, *life.last_members, *lost, *began, *map(PeerId, named_sites)})
    from_other_model: Counter[PeerId] = Counter()
    cut_off: Counter[PeerId] = Counter()
    if life.has_common_model:
        for round in rounds:
            cut_off.update(_cut_off(record, round))
        for round, kept in _kept_models(record, life.base_hash):
            if round < life.round - 1:  # nobody has trained from the result of the last round
                from_other_model.update(_with_other_model(record, round, kept))
    unanswered = sorted(lost.union(overdue))
    silent = {member: count for member in unanswered if (count := _silent_rounds(record, member))}
    affected = {*from_other_model, *cut_off, *silent}
    yield Participation(
        known,
        {member: counts[member] for member in members},
        dict(sorted(from_other_model.items())),
        dict(sorted(cut_off.items())),
        silent,
        _advice(terms, are_dead=affected <= lost and not cut_off) if affected else "",
        unknown=max(0, life.round - 1 - known),
        never_joined=max(0, terms.client_num - len({*members, *joined, *membership.revoked()})),
        last_counted=_last_counted(life, set(members) - silent.keys()),
    )
    if not (last := tally.account(rounds[-1])).is_known:
        return
    slow = [
        "this site" if member == life.local else member
        for member, activity in sorted(life.pace.last_activities.items())
        if member not in last.counted and activity.usual_seconds and member in life.last_members
    ]
    if slow and terms.has_deadline and not terms.sample and life.round > life.total:
        message = (
            f"The last round lacks {named(slow)}, so the final model may be poor on the data "
            "that was left out. To mend that, start all peers again "
            f"{FOR_ROUNDS.add_round}, and with time-outs that the slowest site can meet. "
            "A learning rate that falls to zero limits such harm: see docs/how-to/deadline.md."
        )
        yield WarningIssued(LAST_ROUND, message)


class RoundCounts:
    """Counts each member's rounds in a growing record, and reads only the rounds that have changed.

    Args:
        is_shared: whether the members have a common model.
        has_groups: whether an entry may list only the members of its signers' group.
    """

    def __init__(self, record: Record, *, is_shared: bool, has_groups: bool) -> None:
        self.record = record
        self._group = 0 if has_groups else None  # entries do not say which it is
        self._is_shared = is_shared
        self._known = 0  # rounds
        self._counted: Counter[PeerId] = Counter()
        self._present: Counter[PeerId] = Counter()  # rounds in which each has counted or signed
        self._changed: set[int] = set()  # rounds that the sums above leave out for now
        for round in record.rounds():
            self._add(round, 1)
        record.before_change = self._leave_out

    def totals(self) -> tuple[Counter[PeerId], int]:
        """Return in how many rounds each member has counted, and how many rounds are known."""
        while self._changed:
            self._add(self._changed.pop(), 1)
        return +self._counted, self._known

    def count(
        self, members: Iterable[PeerId], unsettled: Collection[PeerId]
    ) -> dict[PeerId, tuple[int, int]]:
        """Return in how many rounds each member has counted, and for how many that is known.

        Args:
            unsettled: the members that may have counted in entries which have yet to arrive.
        """
        counted, known = self.totals()
        return {
            member: (counted[member], self._present[member] if member in unsettled else known)
            for member in members
        }

    def account(self, round: int) -> RoundAccount:
        """Return what the record says of a round. It lists only the updates that have counted."""
        accounts = []
        for signed in self.record.entries(round):
            entry = signed.entry
            outcomes: dict[str, Outcome] = dict.fromkeys(entry.counted, Outcome.COUNTED)
            account = RoundAccount(round, outcomes, 0, self._group, is_known=bool(entry.start_hash))
            accounts.append((entry.model_hash.hex(), len(signed.signatures), account))
        return combine(round, accounts, is_shared=self._is_shared)

    def _leave_out(self, round: int) -> None:
        if round not in self._changed:
            self._changed.add(round)
            self._add(round, -1)

    def _add(self, round: int, times: int) -> None:
        account = self.account(round)
        if not account.is_known:
            return
        counted = set(map(PeerId, account.counted))
        self._known += times
        self._counted.update(dict.fromkeys(counted, times))
        self._present.update(dict.fromkeys(counted | self.record.signers(round, None), times))


def _kept_models(record: Record, final: bytes) -> Iterator[tuple[int, bytes | None]]:
    """Yield each round, the last one first, with its model from which ``final`` descends.

    That need not be the model with the most signers. Where the record does not show the descent,
    that model stands in for it; None if two have equally many.
    """
    wanted: bytes | None = final
    for round in reversed(record.rounds()):
        entries = [each.entry for each in record.entries(round)]
        signers = Counter({e.model_hash: len(record.signers(round, e.model_hash)) for e in entries})
        kept = wanted if wanted in signers else _single_most_common(signers)
        yield round, kept
        wanted = next(
            (e.start_hash for e in entries if e.model_hash == kept and e.start_hash), None
        )


def _single_most_common(counts: Counter[bytes]) -> bytes | None:
    most = max(counts.values(), default=0)
    leaders = [model for model, count in counts.items() if count == most]
    return leaders[0] if len(leaders) == 1 else None


def _with_other_model(record: Record, round: int, kept: bytes | None) -> set[PeerId]:
    """Return the members that have not ended a round with its kept model; all if it has none."""
    holders = set() if kept is None else record.signers(round, kept)
    return record.signers(round, None) - holders


def _cut_off(record: Record, round: int) -> set[PeerId]:
    """Return the running members whose links have carried no update of a round in time.

    A member that only trains too long is not among them: it receives the others' updates, or takes
    over their model.
    """
    signers: set[PeerId] = set()
    connected: set[PeerId] = set()  # they have received an update or a model, or delivered one
    for signed in record.entries(round):
        owners = set(signed.entry.counted)
        for signer in (each.signer for each in signed.signatures):
            signers.add(signer)
            if owners - {signer} or not signed.entry.start_hash:
                connected |= {signer, *owners}
    # With groups, an entry lists only the owners of its signer's group, who may be alone in it.
    for signed in record.entries(round):
        holders = record.signers(round, signed.entry.model_hash)
        if signed.entry.counted and holders & connected:
            connected |= holders
    # If nobody has averaged anything, the cause may be another, such as a round without data.
    has_average = any(signed.entry.counted for signed in record.entries(round))
    return signers - connected if connected and has_average else set()


def _silent_rounds(record: Record, member: PeerId) -> int:
    """Count the rounds after the last one that a member has signed, or in which it has counted."""
    silent = 0
    for round in reversed(record.rounds()):
        is_listed = any(member in each.entry.counted for each in record.entries(round))
        if is_listed or member in record.signers(round, None):
            break
        silent += 1
    return silent


def _last_counted(life: Lifecycle, members: Set[PeerId]) -> dict[PeerId, int]:
    """Return the last round of each member that has counted in the run, but not in its end."""
    sealing = life.machine.sealing
    head = None if sealing is None else sealing.seals.head
    if head is None or head.round < life.total or life.round_terms.sample:
        return {}
    absent = dict(head.seal.absent)
    expected = sorted(members - life.membership.left_for_good() - life.membership.revoked())
    return {member: absent[short_id(member)] for member in expected if short_id(member) in absent}


def _advice(terms: RoundTerms, *, are_dead: bool) -> str:
    loss = "The common model may lack what only such a site knows."
    if terms.is_set("exchange_timeout"):
        if are_dead:  # no round with a deadline waits for them, however long it is
            return f"{loss} Check that site and its link."
        return f"{loss} Check that site and its link, or raise the deadline at every peer."
    return f"{loss} Check that site and its link, or raise federate.absence_timeout at every peer."

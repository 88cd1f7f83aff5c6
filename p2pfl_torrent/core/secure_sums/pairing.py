"""Finds a member's partners: live members that all hold each other's deals.

If a partner dies, the others then have enough shares to cancel its pair masks.
"""

from collections import Counter

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.secure_sums.sum_group import (
    Members,
    from_bits,
    mutual_members,
    to_bits,
)
from p2pfl_torrent.core.secure_sums.sum_member import SumMember
from p2pfl_torrent.core.secure_sums.sum_messages import (
    Deal,
    DealRequest,
    Ready,
)

RECHECK_AFTER = 8
"""Exchanges of Ready with one member, after which the dealers that it lacks are asked again.
That takes about four seconds; a deal that is merely under way seldom needs as long."""


class Pairing:
    """Collects the others' deals for a member, and learns whose deals the others hold.

    The argument ``present`` of the methods is the live members that take part in the round.
    """

    def __init__(self, member: SumMember) -> None:
        self._member = member
        self._held_by: dict[int, Members] = {}
        self._announced: dict[int, Members] = {}  # to each member, which deals this one holds
        self._exchanges: Counter[int] = Counter()  # of Ready, with each member
        self._is_impatient = False

    def next_request(self, other: int, present: Members) -> DealRequest | Ready | None:
        """Return what to request from another member now, if anything."""
        member, held = self._member, self._held
        if other not in held:
            return DealRequest(member.round.number, member.session)
        awaited = self._awaited(present)
        if not awaited <= held:
            return None  # one Ready for all deals, instead of one for each
        is_behind = not member.has_masked and not awaited <= self._held_by.get(other, frozenset())
        return self.ready() if is_behind or self._announced.get(other) != held else None

    def ready(self) -> Ready:
        """Return the message that names the deals which this member holds."""
        return Ready(self._member.round.number, to_bits(self._held))

    def receive_deal(self, dealer: int, deal: Deal) -> None:
        """Keep a member's first deal; RemoteProtocolError if it does not cover every chunk."""
        if len(deal.chunks) != self._member.round.group.num_chunks:
            raise RemoteProtocolError(f"a deal for {len(deal.chunks)} chunks")
        self._member.deals.setdefault(dealer, deal)

    def record_ready(self, other: int, theirs: Ready, ours: Ready) -> None:
        """Record the two messages that this member and another have exchanged."""
        known = self._held_by.get(other, frozenset())  # a response may overtake a request
        self._held_by[other] = known | from_bits(theirs.dealers)
        self._announced[other] = from_bits(ours.dealers)
        self._exchanges[other] += 1
        if self._exchanges[other] % RECHECK_AFTER == 0:
            # A dealer that has restarted is live, but deals no more. Only its answer shows that.
            for dealer in self._held - self._held_by[other]:
                self._announced.pop(dealer, None)

    def stop_waiting(self) -> None:
        """Wait no longer for members whose deals are not here."""
        self._is_impatient = True

    def is_complete(self, present: Members) -> bool:
        """Whether all awaited members hold each other's deals."""
        awaited, held_by = self._awaited(present), self._all_held()
        return all(awaited <= held_by.get(member, frozenset()) for member in awaited)

    def partners(self, present: Members) -> Members:
        """Return the other members to mask with; none if there are too few to hide among."""
        own, needed = self._member.number, self._member.round.group.needed
        named = {member: held for member, held in self._all_held().items() if member in present}
        mutual = mutual_members(named, needed)
        return mutual - {own} if own in mutual else frozenset()

    @property
    def _held(self) -> Members:
        return frozenset(self._member.deals)

    def _all_held(self) -> dict[int, Members]:
        return {**self._held_by, self._member.number: self._held}

    def _awaited(self, present: Members) -> Members:
        return present & self._held if self._is_impatient else present

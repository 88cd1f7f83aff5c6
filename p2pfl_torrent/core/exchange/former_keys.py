"""Counts a site once in a round for which it has published under an old key and under a new one.

Nobody can check a newcomer's claim to an old key. So the claim costs only the newcomer: the old
key's update counts as it would without the claim, and the new one counts in the remaining chunks.
A claim is also a guess, so it costs only in the rounds in which the newcomer announces it.
"""

from collections.abc import Collection, Container, Iterable, Mapping, Sequence, Set
from typing import NamedTuple

from msgspec.structs import replace

from p2pfl_torrent.core.exchange.exchange_events import Contribution
from p2pfl_torrent.core.membership.activity import Activity, Stance, short_id
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.update_registry import UpdateRegistry

MAX_FORMER_KEYS = 8  # of one member. Only its restarts within a round matter
FORMER_KEY = (
    "A member that is away may have been this site before a restart, and a site must count only "
    "once. Set state_dir, so that this site keeps its key."
)


class _Claim(NamedTuple):
    """A claim to a key, with the first and the last round in which it was announced.

    Attributes:
        has_grounds: whether the claimant has taken that key's place, or may repeat its update.
            Otherwise it has only found the key away, as any new site would.
    """

    key: PeerId
    first: int
    last: int
    has_grounds: bool


class FormerKeys:
    """The key that each newcomer claims to have had before a restart.

    A claim outlasts its announcement, since this peer may merge a round later than the newcomer.
    Methods that take a round follow only the claims of that round; with None, those with grounds.

    Args:
        is_open: whether the swarm admits any key. A closed swarm ignores all claims.
    """

    def __init__(self, *, is_open: bool) -> None:
        self._is_open = is_open
        self._claims: dict[PeerId, _Claim] = {}
        self._away: dict[str, PeerId] = {}  # by short id
        self._live: Set[PeerId] = frozenset()

    def set_members(self, live: Set[PeerId], away: Set[PeerId]) -> None:
        """Record the live members, and those that are away. Only the latter can be claimed."""
        self._live = live
        if self._is_open:
            self._away = {short_id(member): member for member in sorted(away)}

    @property
    def away(self) -> Collection[PeerId]:
        """The members whose keys a newcomer can claim."""
        return self._away.values()

    def read_claims(self, activities: Mapping[PeerId, Activity]) -> None:
        """Record the claims in these activities. A member's last one replaces its earlier ones."""
        if not self._away:
            return
        for member, activity in activities.items():
            for name, stance in activity.stances:
                if stance in (Stance.REPLACED, Stance.REPEATED) and name in self._away:
                    self._add_claim(member, self._away[name], activity.round, stance)

    def _add_claim(self, member: PeerId, key: PeerId, round: int, stance: Stance) -> None:
        claim = self._claims.get(member)
        if claim is None or claim.key != key:
            claim = _Claim(key, round, round, has_grounds=False)
        has_grounds = claim.has_grounds or stance is Stance.REPLACED
        self._claims[member] = claim._replace(last=round, has_grounds=has_grounds)

    def note_publishers(self, publishers: Container[PeerId], round: int) -> None:
        """Record which keys have an update of a round, since that gives a claim its grounds."""
        for member, claim in self._claims.items():
            if claim.key in publishers and claim.first <= round <= claim.last:
                self._claims[member] = claim._replace(has_grounds=True)

    def end_round(self) -> None:
        """Forget the claims to keys that have returned. A lead may have followed them before."""
        claims = self._claims.items()
        self._claims = {new: claim for new, claim in claims if claim.key not in self._live}

    def claimants(self) -> dict[PeerId, PeerId]:
        """Return the member that claims to have replaced each key which is not live.

        After a second restart, a site cannot tell its old keys apart. So its claim to a key that
        was replaced already stands for the key that replaced it.
        """
        found: dict[PeerId, PeerId] = {}
        for new, claim in self._claims.items():  # in the order in which they were first made
            key = claim.key
            for _ in range(len(found)):
                key = found.get(key, key)
            if key != new and key not in self._live:
                found[key] = new
        return found

    def of(self, member: PeerId, round: int | None) -> list[PeerId]:
        """Return a member's former keys, the latest first. A site may restart several times."""
        keys = [member]
        for _ in range(MAX_FORMER_KEYS):
            claim = self._claims.get(keys[-1])
            if claim is None or claim.key in keys:
                break
            if not (claim.has_grounds if round is None else claim.first <= round <= claim.last):
                break
            keys.append(claim.key)
        return keys[1:]

    def successors(self, keys: Container[object], round: int) -> set[PeerId]:
        """Return the members that claim any of these keys."""
        return {new for new in self._claims if any(old in keys for old in self.of(new, round))}

    def same_sites(self, members: Set[PeerId], round: int | None) -> set[PeerId]:
        """Return the other keys, former and later, of the sites of these members."""
        retired = {new: self._retired(new, round) for new in self._claims}
        former = {old for new in retired.keys() & members for old in retired[new]}
        later = {new for new, keys in retired.items() if not members.isdisjoint(keys)}
        return (former | later) - members

    def one_per_site(self, owners: Iterable[PeerId], round: int) -> set[PeerId]:
        """Return the owners that count in a chunk, given all that have delivered it."""
        kept = set(owners)
        for new in sorted(self._claims.keys() & kept):  # in turn, since claims can form a circle
            if not kept.isdisjoint(self._retired(new, round)):
                kept.remove(new)
        return kept

    def choose_repeated(self, local: PeerId, departed: Collection[PeerId]) -> PeerId | None:
        """Guess which of the members that have published and gone was this site; None for none.

        Of two newcomers that claim the same key, the one with the lower id keeps it.
        """
        rivals = (m for m in self._claims if m in departed or (m in self._live and m < local))
        taken = {self._claims[rival].key for rival in rivals}
        return min(set(departed) - taken, default=None)

    def _retired(self, member: PeerId, round: int | None) -> list[PeerId]:
        """Return the former keys that are not live. A live key belongs to another site."""
        return [old for old in self.of(member, round) if old not in self._live]

    # --- a closed round ----------------------------------------------------------------------

    def with_joint_status(
        self, contributions: Sequence[Contribution], registry: UpdateRegistry
    ) -> tuple[Contribution, ...]:
        """Mark the updates of a site's keys as complete if they have all chunks together."""
        counted = {each.manifest.update: each.chunks for each in contributions}

        def has_all(own: Contribution) -> bool:
            keys = self.same_sites({own.manifest.owner}, own.manifest.round)
            others = [
                counted.get(known.manifest.update, known.held)
                for known in filter(None, (registry.find(key, own.manifest.round) for key in keys))
                if known.manifest.update in counted or known.merged_in is not None
            ]
            return bool(others) and set(own.chunks).union(*others).issuperset(own.wanted)

        return tuple(
            replace(each, status="complete") if each.status != "late" and has_all(each) else each
            for each in contributions
        )

"""Counts a site once in a round for which it has published under an old key and under a new one.

Nobody can check a newcomer's claim to an old key. So the claim costs only the newcomer: the old
key's update counts as it would without the claim, and the new one counts in the remaining chunks.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Mapping, Sequence, Set

from msgspec.structs import replace

from p2pfl_torrent.core.exchange.exchange_events import Contribution
from p2pfl_torrent.core.membership.activity import Activity, Stance, short_id
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.update_registry import UpdateRegistry

MAX_FORMER_KEYS = 8  # of one member. Only its restarts within a round matter


class FormerKeys:
    """The key that each newcomer claims to have had before a restart.

    A claim outlasts its announcement, since this peer may merge a round later than the newcomer.

    Args:
        is_open: whether the swarm admits any key. A closed swarm ignores all claims.
    """

    def __init__(self, *, is_open: bool) -> None:
        self._is_open = is_open
        self._claims: dict[PeerId, PeerId] = {}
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
                    self._claims[member] = self._away[name]

    def end_round(self) -> None:
        """Forget the claims to keys that have returned. A lead may have followed them before."""
        self._claims = {new: old for new, old in self._claims.items() if old not in self._live}

    def of(self, member: PeerId) -> list[PeerId]:
        """Return a member's former keys, the latest first. A site may restart several times."""
        keys = [member]
        for _ in range(MAX_FORMER_KEYS):
            old = self._claims.get(keys[-1])
            if old is None or old in keys:
                break
            keys.append(old)
        return keys[1:]

    def successors(self, keys: Container[object]) -> set[PeerId]:
        """Return the members that claim any of these keys."""
        return {new for new in self._claims if any(old in keys for old in self.of(new))}

    def same_sites(self, members: Set[PeerId]) -> set[PeerId]:
        """Return the other keys, former and later, of the sites of these members."""
        former = {old for new in self._claims.keys() & members for old in self._retired(new)}
        later = {new for new in self._claims if not members.isdisjoint(self._retired(new))}
        return (former | later) - members

    def one_per_site(self, owners: Iterable[PeerId]) -> set[PeerId]:
        """Return the owners that count in a chunk, given all that have delivered it."""
        kept = set(owners)
        for new in sorted(self._claims.keys() & kept):  # in turn, since claims can form a circle
            if not kept.isdisjoint(self._retired(new)):
                kept.remove(new)
        return kept

    def choose_repeated(self, local: PeerId, departed: Collection[PeerId]) -> PeerId | None:
        """Guess which of the members that have published and gone was this site; None for none.

        Of two newcomers that claim the same key, the one with the lower id keeps it.
        """
        rivals = (m for m in self._claims if m in departed or (m in self._live and m < local))
        taken = {self._claims[rival] for rival in rivals}
        return min(set(departed) - taken, default=None)

    def _retired(self, member: PeerId) -> list[PeerId]:
        """Return the former keys that are not live. A live key belongs to another site."""
        return [old for old in self.of(member) if old not in self._live]

    # --- a closed round ----------------------------------------------------------------------

    def without_repeats(
        self, contributions: Sequence[Contribution], registry: UpdateRegistry
    ) -> tuple[Contribution, ...]:
        """Leave each chunk of a site's training to its oldest key that has delivered the chunk.

        Its other keys then get no substitute for that chunk either.
        """
        result = []
        for each in contributions:
            owner = each.manifest.owner
            others = self._chunks_of_other_keys(each, contributions, registry)
            ceded = set()
            for chunk in set().union(*others.values()):
                owners = [key for key, chunks in others.items() if chunk in chunks]
                if chunk not in each.chunks or owner not in self.one_per_site([owner, *owners]):
                    ceded.add(chunk)
            if not ceded:
                result.append(each)
            elif not ceded.issuperset(each.chunks):
                result.append(_without_chunks(each, ceded))
        return tuple(result)

    def with_joint_status(
        self, contributions: Sequence[Contribution], registry: UpdateRegistry
    ) -> tuple[Contribution, ...]:
        """Mark the updates of a site's keys as complete if they have all chunks together."""
        result = []
        for each in contributions:
            others = self._chunks_of_other_keys(each, contributions, registry)
            is_part = bool(others) and each.status in ("partial", "dead")
            has_all = is_part and set(each.chunks).union(*others.values()).issuperset(each.wanted)
            result.append(replace(each, status="complete") if has_all else each)
        return tuple(result)

    def _chunks_of_other_keys(
        self, own: Contribution, contributions: Sequence[Contribution], registry: UpdateRegistry
    ) -> dict[PeerId, set[int]]:
        """Return the chunks of the same site and round that count now, or have counted earlier."""
        found = {}
        for key in self.same_sites({own.manifest.owner}):
            known = registry.find(key, own.manifest.round)
            if known is None:
                continue
            current = [
                each for each in contributions if each.manifest.update == known.manifest.update
            ]
            if current:
                found[key] = set(current[0].chunks)
            elif known.merged_in is not None:
                found[key] = set(known.held)
        return found


def _without_chunks(contribution: Contribution, chunks: Set[int]) -> Contribution:
    return replace(
        contribution,
        chunks=tuple(k for k in contribution.chunks if k not in chunks),
        wanted=tuple(k for k in contribution.wanted if k not in chunks),
        substitutes={k: each for k, each in contribution.substitutes.items() if k not in chunks},
    )

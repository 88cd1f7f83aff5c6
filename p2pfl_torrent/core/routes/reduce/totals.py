"""The second level of a swarm with groups: the *total* of a chunk, over the averages of all groups.

It works like the first level. The delegates' copies take the place of updates, and a chunk's
committee is drawn from the delegates of its section.
"""

import math
from collections import defaultdict
from collections.abc import Mapping, Set

from p2pfl_torrent.core.adaptation import lead_rules
from p2pfl_torrent.core.membership.groups import Groups
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.reduce.committees import choose_committees
from p2pfl_torrent.core.routes.reduce.round_state import (
    GRACE_PERIODS_AFTER_COLLECTING,
    Contributor,
    RoundState,
)
from p2pfl_torrent.core.routes.reduce.tally import Average
from p2pfl_torrent.core.transfer.manifest import Level, Manifest


class SectionCommittees:
    """The committees for the totals of one round.

    Args:
        live: the live members, each with the round from which it takes part.
        earlier: the committees before the members changed.
        uplinks: the known rates. A peer knows those of the delegates that it works with.
    """

    def __init__(
        self,
        seed: int,
        round: int,
        num_chunks: int,
        groups: Groups,
        live: Mapping[PeerId, int],
        earlier: SectionCommittees | None,
        uplinks: Mapping[PeerId, int],
    ) -> None:
        self.groups = groups
        self._round: int = round
        self._live = live
        self._uplinks = uplinks
        self._num_chunks = num_chunks
        self._sections = []
        for section, delegates in enumerate(groups.delegates):
            members = {peer: live[peer] for peer in delegates.values() if peer in live}
            candidates = lead_rules.rate_candidates(members, round, {}, ())
            size = self._first_chunk(section + 1) - self._first_chunk(section)
            self._sections.append(choose_committees(seed, round, size, candidates))
        # By section and peer: the last round in which it was a delegate, if that is this round or
        # the one before. Other members may have begun this round by then.
        recent = {} if earlier is None else earlier._delegate_until
        self._delegate_until: dict[tuple[int, PeerId], int] = {
            **{key: last for key, last in recent.items() if last >= round - 1},
            **{(s, p): round for s, each in enumerate(groups.delegates) for p in each.values()},
        }

    def section_of(self, chunk: int) -> int:
        """The section of a chunk. Each is a range of chunks, and all have about as many."""
        return chunk * len(self.groups.delegates) // self._num_chunks

    def _first_chunk(self, section: int) -> int:
        return -(-section * self._num_chunks // len(self.groups.delegates))

    def delegates(self, chunk: int) -> Mapping[int, PeerId]:
        """The delegates for a chunk, by group."""
        return self.groups.delegates[self.section_of(chunk)]

    def may_be_delegate(self, peer: PeerId, chunk: int) -> bool:
        """Whether a member is a delegate for a chunk, was one lately, or may have died as one."""
        return (self.section_of(chunk), peer) in self._delegate_until or peer not in self._live

    def of(self, chunk: int) -> tuple[PeerId, ...]:
        """As ``Committees.of``, but members with far slower uplinks come last.

        Uplinks decide only the order, since other peers must know who may sign without them.
        """
        section = self.section_of(chunk)
        members = self._sections[section].of(chunk - self._first_chunk(section))
        if not all(peer in self._uplinks and self._live[peer] <= self._round for peer in members):
            return members
        return lead_rules.order_delegates(members, self._uplinks)

    def may_sign(self, peer: PeerId, chunk: int) -> bool:
        """As ``Committees.may_sign``."""
        section = self.section_of(chunk)
        place = chunk - self._first_chunk(section)
        return self.may_be_delegate(peer, chunk) and self._sections[section].may_sign(peer, place)


class TotalState(RoundState):
    """The facts of a round that decisions about totals depend on. Contributors are groups."""

    level = Level.TOTAL
    committees: SectionCommittees

    def __init__(self, group: RoundState, committees: SectionCommittees) -> None:
        spread_seconds = GRACE_PERIODS_AFTER_COLLECTING * group.grace_period
        super().__init__(group.exchange, committees, spread_seconds, group.grace_period)
        self.is_robust = False
        self._copies: defaultdict[int, dict[UpdateId, PeerId]] = defaultdict(dict)  # by chunk
        self._seen_at: dict[UpdateId, float] = {}

    def members(self) -> Mapping[PeerId, int]:
        return self.exchange.on_own_chain(self.exchange.live)

    def weight(self, source: Manifest, chunk: int) -> float:
        return source.weights[chunk]

    def add_averages(self, manifest: Manifest, now: float) -> None:
        """Count the signatures of totals, or record a delegate's copies of its group's averages."""
        if manifest.level is Level.TOTAL:
            super().add_averages(manifest, now)
            return
        self._seen_at[manifest.update] = now
        for chunk in manifest.sources:
            self._copies[chunk][manifest.update] = manifest.owner

    def awaited(self) -> list[Contributor]:
        """The groups whose averages should be in every total.

        A delegate that is not among ``live`` has named another start, so its copies do not count.
        """
        groups = self.committees.groups
        delegates = (each for section in groups.delegates for each in section.items())
        apart = {group for group, delegate in delegates if delegate not in self.live}
        return [
            group
            for group, peers in groups.members.items()
            if group not in apart and any(self.live.get(p, math.inf) <= self.round for p in peers)
        ]

    def contributor_of(self, update: UpdateId, chunk: int) -> int | None:
        """The group of whose average a manifest has a delegate's copy; None if it has none."""
        signer = self._copies[chunk].get(update)
        if signer is None or not self.committees.may_be_delegate(signer, chunk):
            return None
        return self.committees.groups.group_of(signer)

    def inputs(self, chunk: int) -> dict[Contributor, UpdateId]:
        """One copy of each group's average. A group has several if its delegate was replaced."""

        def preference(copy: UpdateId) -> tuple[bool, bool]:
            return self.holds(copy, chunk), self.can_get(copy, chunk)

        found = (
            (self.contributor_of(c, chunk), c) for c in sorted(self._copies[chunk], key=preference)
        )
        return {group: copy for group, copy in found if group is not None}

    def is_premature(self, average: Average, chunk: int, lacking: Set[object]) -> bool:
        """As ``RoundState.is_premature``, but each group opens its own exchange window.

        A total of at least half of the groups may be the model of members that have gone on. So it
        stands, unless it omits a copy that was here before it.
        """
        if len(lacking) <= len(average.sources):
            earlier = (c for c in self._copies[chunk] if self._seen_at[c] < average.seen_at)
            lacking = lacking & {self.contributor_of(copy, chunk) for copy in earlier}
        return super().is_premature(average, chunk, lacking)

    def _has_known_sources(self, average: Average, chunk: int) -> bool:
        return True  # only the delegates of the chunk get the copies of all groups

"""Keeps track of the totals that go into this peer's model, and of its group's part in them."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace

from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.reduce.round_result import RoundResult
from p2pfl_torrent.core.routes.reduce.round_state import RoundState
from p2pfl_torrent.core.routes.reduce.tally import Average
from p2pfl_torrent.core.routes.reduce.totals import TotalState
from p2pfl_torrent.core.transfer.manifest import Depths, Manifest, UpdateId
from p2pfl_torrent.core.user_events import AverageRejected

WRONG_COPY = "as a delegate it passed on another average than its group's"


class GroupResult(RoundResult):
    """The chosen total of each chunk. Of the updates in it, a peer knows its own group's."""

    def __init__(self, totals: TotalState, group: RoundState, layout: Layout) -> None:
        super().__init__(totals, layout)
        self._totals = totals
        self._group = group
        self._own_group = totals.committees.groups.group_of(totals.local)

    def _own_copy(self, total: Average, chunk: int) -> Manifest | None:
        """The manifest by which the average of this peer's group is in a total, if it is."""
        groups = self._totals.committees.groups
        for known in filter(None, map(self._totals.registry.get, total.sources)):
            # Its signer need not be known as a delegate, for instance after a restart.
            copy = known.manifest
            if groups.group_of(copy.owner) == self._own_group and chunk in copy.weights:
                return copy
        return None

    def _unknown_sources(self, average: Average, chunk: int) -> list[UpdateId]:
        """The copies in a total whose manifests are missing, if one may be this group's."""
        if self._own_copy(average, chunk) is not None:
            return []
        return [copy for copy in average.sources if copy not in self._totals.registry]

    def _holders_of_sources(self, average: Average) -> Collection[PeerId]:
        return *average.signatures, *self._group.live

    def undecided(self) -> frozenset[int]:
        """As ``RoundResult.undecided``."""
        here = self._here.items()
        return frozenset(chunk for chunk, (total, _) in here if self._unknown_sources(total, chunk))

    def _updates_in(self, average: Average, chunk: int) -> tuple[tuple[UpdateId, ...], Depths]:
        copy = self._own_copy(average, chunk)
        return ((), {}) if copy is None else (copy.sources[chunk], copy.depths[chunk])

    def _awaited_members(self) -> list[PeerId]:
        return self._group.awaited_members()

    def lacks_nothing(self) -> bool:
        """Whether the totals have all updates of this peer's group, and all other groups."""
        groups = len(self._totals.awaited())
        has_all = all(len(total.sources) >= groups for total, _ in self._here.values())
        return has_all and super().lacks_nothing()

    def has_other_groups(self) -> bool:
        """Whether any total that is here has the average of another group."""
        return any(
            len(total.sources) > (self._own_copy(total, chunk) is not None)
            for chunk, (total, _) in self._here.items()
        )

    def _misbehaviour(self, average: Average, chunk: int) -> Iterator[tuple[PeerId, str]]:
        yield from super()._misbehaviour(average, chunk)
        tally, copy = self._group.tally, self._own_copy(average, chunk)
        confirmed = next((each for each in tally.averages(chunk) if each.is_confirmed), None)
        if confirmed is None:
            return
        yield from self._group.outvoted(chunk, confirmed)
        if copy is not None and not any(
            each.blocks == copy.entries[chunk].blocks and each.signatures.keys() - {copy.owner}
            for each in tally.averages(chunk)
        ):
            yield copy.owner, WRONG_COPY

    def rejections(self) -> list[AverageRejected]:
        """As ``RoundResult.rejections``; also for delegates, which only their group can check."""
        return [replace(each, used=each.reason == WRONG_COPY) for each in super().rejections()]

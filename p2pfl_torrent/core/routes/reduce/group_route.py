"""The route of the mode ``reduce`` for a swarm with groups.

The way of a chunk:

1. Each group averages it, as a swarm without groups does. Only the group's delegate for the chunk
   fetches that average.
2. The delegate signs a copy, with the weight of all updates in it.
3. A committee of delegates averages the copies of all groups, and confirms this *total*.
4. The total goes back the same way: to the delegates, to the committee of each group, and from
   there to all members.
"""

import math
from collections.abc import Collection, Iterable, Iterator, Sequence

from msgspec import structs

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_events import Effects
from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.exchange.route import RoundOutcome
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId, followers
from p2pfl_torrent.core.routes.reduce.committee_route import CommitteeRoute
from p2pfl_torrent.core.routes.reduce.duties import DelegateDuties, Duties
from p2pfl_torrent.core.routes.reduce.round_result import WRONG_COPY, RoundResult
from p2pfl_torrent.core.routes.reduce.round_state import (
    GRACE_PERIODS_AFTER_COLLECTING,
    UNCONFIRMED_AFTER,
)
from p2pfl_torrent.core.routes.reduce.tally import SIGNATURES_NEEDED, Average
from p2pfl_torrent.core.routes.reduce.totals import SectionCommittees, TotalState
from p2pfl_torrent.core.seals.seal import NamedUpdate, SignedSeal, name_update
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Depths, Level, Manifest
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate

# A delegate takes an unconfirmed average of its group if it must, and needs time to pass it on.
GRACE_PERIODS_IN_GROUP = UNCONFIRMED_AFTER + 1
NUM_FOLLOWERS_OUTSIDE = 2  # in other groups; so totals reach a group whose delegate is silent


class GroupRoute(CommitteeRoute):
    """A peer averages in its own group, and takes the totals of all groups.

    Attributes:
        totals: what this peer knows of the round's totals; ``state`` is about its group.
    """

    grace_periods = GRACE_PERIODS_IN_GROUP + GRACE_PERIODS_AFTER_COLLECTING

    def __init__(self, exchange: ExchangeState) -> None:
        self._group = exchange.group
        self._followers_outside: list[PeerId] = []
        self._sections: SectionCommittees | None = None
        super().__init__(exchange)

    def _is_delegate(self, chunk: int) -> bool:
        return self.local in self.totals.committees.delegates(chunk).values()

    # --- members and rounds ------------------------------------------------------------------

    def _begin_round(self) -> None:
        super()._begin_round()
        self.totals = TotalState(self.state, self._choose_sections())
        self.levels.append(self.totals)
        self._duties[Level.COPY] = DelegateDuties(self.state, self._is_delegate)
        self._duties[Level.TOTAL] = Duties(self.totals, self.exchange.rng.randbytes(32))
        self._result = GroupResult(self.totals, self.state)

    def _choose_sections(self) -> SectionCommittees:
        exchange = self.exchange
        live = exchange.on_own_chain(exchange.live)
        seed, num_chunks = exchange.terms.seed, exchange.num_chunks
        uplinks = self._uplinks.reported(exchange.round)
        self._sections = SectionCommittees(
            seed, exchange.round, num_chunks, self._group.groups, live, self._sections, uplinks
        )
        return self._sections

    def _update_committees(self, now: float) -> None:
        super()._update_committees(now)
        self.totals.set_committees(self._choose_sections(), now)

    def on_members_changed(self, roster: ev.RosterUpdated) -> Effects:
        self._followers_outside = [
            peer
            for delegates in self._group.colleagues
            for peer in followers(self.local, delegates, NUM_FOLLOWERS_OUTSIDE)
        ]
        return super().on_members_changed(roster)

    # --- seals -------------------------------------------------------------------------------

    def pass_on(self, signed: SignedSeal, via: PeerId, now: float) -> Effects:
        """Pass a seal on as the manifest of a total: to the followers, or from outside to all."""
        members = self._followers if via in self._group else self._group.members
        recipients = {*members, *self._followers_outside} - {via, signed.decider}
        return self.sealing.send(signed, recipients)

    # --- who gets which manifests and chunks -------------------------------------------------

    def share_of(self, peer: PeerId, manifest: Manifest) -> Sequence[int]:
        """Only updates are delivered, since most members need no average of their group."""
        return () if manifest.has_averages else super().share_of(peer, manifest)

    def _announce_manifest(self, manifest: Manifest, via: PeerId) -> Effects:
        announcer = self.exchange.announcer
        is_total = manifest.level is Level.TOTAL
        if is_total or manifest.owner in self._group:
            announcer.add_chunks_for(self._followers, manifest.update)
        if is_total or (
            manifest.level is Level.COPY and any(map(self._is_delegate, manifest.sources))
        ):
            announcer.add_chunks_for(self._followers_outside, manifest.update)
        if is_total and via == manifest.owner and via not in self._group:
            return announcer.send_to(self._group.members, manifest)
        return []

    def _announce_signed(self, known: KnownUpdate, now: float) -> Effects:
        manifest = known.manifest
        if manifest.level is not Level.TOTAL:
            return super()._announce_signed(known, now)
        for chunk in manifest.sources:
            delegates = self.totals.committees.delegates(chunk).values()
            recipients = *delegates, *self._next_recipients(manifest, chunk)
            self.exchange.announcer.add_chunks_for(recipients, manifest.update, chunk)
        self.exchange.announcer.hurry()
        return self.exchange.announcer.send_to_all(manifest)

    def _announce_average(self, averages: Manifest, chunk: int) -> None:
        self._forwarding.plan(self._next_recipients(averages, chunk), averages, chunk)
        is_on_way = self._is_delegate(chunk) or self.local in self._spreaders(chunk)
        if averages.level is Level.TOTAL and is_on_way:
            self.exchange.announcer.hurry()  # the whole group waits for it

    def _spreaders(self, chunk: int) -> Sequence[PeerId]:
        """The members that send a total to this group: unlike delegates, they have fast uplinks."""
        return self.state.committees.of(chunk)[:SIGNATURES_NEEDED]

    def _next_recipients(self, averages: Manifest, chunk: int) -> Iterable[PeerId]:
        if averages.level is Level.COPY:
            return ()
        if averages.level is Level.GROUP:  # only the next signer and the delegate may need it
            return () if averages.owner in self.exchange.live else self._group.members
        if averages.owner not in self.exchange.live:
            return self._neighbours
        spreaders = self._spreaders(chunk)
        if self.local in spreaders:
            return *self._group.members, *self._followers_outside
        if self._is_delegate(chunk):
            return *spreaders, *self._followers_outside
        return () if self._has_slow_uplink() else (*self._followers, *self._followers_outside)


class GroupResult(RoundResult):
    """The chosen total of each chunk. Of the updates in it, a peer knows its own group's."""

    _state: TotalState

    def _own_copy(self, total: Average, chunk: int) -> Manifest | None:
        """The manifest by which the average of this peer's group is in a total, if it is."""
        for known in filter(None, map(self._state.registry.get, total.sources)):
            # Its signer need not be known as a delegate, for instance after a restart.
            copy = known.manifest
            if copy.owner in self._state.exchange.group and chunk in copy.weights:
                return copy
        return None

    def _unknown_sources(self, average: Average, chunk: int) -> list[UpdateId]:
        """The copies in a total whose manifests are missing, if one may be this group's.

        A decider also needs them to tell which groups are missing. One chunk is enough for that.
        """
        lacks_groups = self._signed is None and chunk == 0 and not self._has_all_groups(average)
        if self._own_copy(average, chunk) is not None and not lacks_groups:
            return []
        return [copy for copy in average.sources if copy not in self._state.registry]

    def _has_all_groups(self, total: Average) -> bool:
        return len(total.sources) >= len(self._state.awaited())

    def name_updates(self) -> list[NamedUpdate]:
        """Name the members of this peer's group that count, and all of the groups that count."""
        state = self._state
        groups = state.committees.groups
        awaited = set(state.awaited())
        totals = self._nameable()
        copies = {copy for total in totals.values() for copy in total.sources}
        counted = set(map(groups.group_of, filter(None, map(state.registry.owner_of, copies))))
        if totals and all(map(self._has_all_groups, totals.values())):
            counted.update(group for group in groups.members if group in awaited)
        chunks = Bitfield.from_indices(len(self._layout.chunks), totals)
        others = [
            name_update(member, b"", chunks)
            for group in counted - {state.exchange.group.number}
            for member in groups.members.get(group, ())
            if state.live.get(member, math.inf) <= state.round
        ]
        return [structs.replace(each, update=b"") for each in super().name_updates()] + others

    def _is_listed(self, update: UpdateId) -> bool:
        return self._group.contributor_of(update, 0) is not None

    def _holders_of_sources(self, average: Average) -> Collection[PeerId]:
        return *average.signatures, *self._group.live

    def _updates_in(self, average: Average, chunk: int) -> tuple[tuple[UpdateId, ...], Depths]:
        copy = self._own_copy(average, chunk)
        return ((), {}) if copy is None else (copy.sources[chunk], copy.depths[chunk])

    def lacks_nothing(self) -> bool:
        """Whether the totals have all updates of this peer's group, and all other groups."""
        return super().lacks_nothing() and all(map(self._has_all_groups, self._chosen.values()))

    def outcome(self) -> RoundOutcome:
        has_other_groups = any(
            len(total.sources) > (self._own_copy(total, chunk) is not None)
            for chunk, (total, _) in self._here.items()
        )
        return super().outcome()._replace(is_connected=has_other_groups)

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

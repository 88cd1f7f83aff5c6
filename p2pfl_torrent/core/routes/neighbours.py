"""The routes of the modes ``neighbour`` and ``fragment``."""

import hashlib
import math
from collections.abc import Collection
from functools import lru_cache

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_events import Effects
from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.exchange.mode import Mode
from p2pfl_torrent.core.exchange.route import RoundOutcome
from p2pfl_torrent.core.membership.overlay_topology import Neighbours, overlay_seed, round_overlay
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.everybody import EverybodyRoute
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.transfer_effects import TransferEffect

MAX_FRAGMENTS = 1024  # cached, since they are requested again and again during a round


class PartialRoute(EverybodyRoute):
    """A peer fetches only from its neighbours in the overlay, and so has a model of its own."""

    mode = Mode(passes_updates_on=False)

    def __init__(self, exchange: ExchangeState) -> None:
        super().__init__(exchange)
        self._none = Bitfield(exchange.num_chunks)
        self.set_members((self.local,))

    def set_members(self, members: Collection[PeerId]) -> None:
        """Use the overlay of these members, which are given in join order."""
        self._roster = tuple(members)
        self._overlays: dict[int, Neighbours] = {}

    def _neighbours_of(self, peer: PeerId, round: int) -> frozenset[PeerId]:
        terms = self.exchange.terms
        epoch = overlay_seed(terms.seed, terms.topology, round)
        overlay = self._overlays.get(epoch)
        if overlay is None:
            overlay = round_overlay(self._roster, terms, round)
            self._overlays = {**dict(list(self._overlays.items())[-1:]), epoch: overlay}
        return overlay.get(peer, frozenset())

    def partners(self, round: int) -> frozenset[PeerId]:
        return self._neighbours_of(self.local, round)

    def on_training_ended(self, now: float) -> bool:
        """A late peer keeps its model, unless a neighbour has trained the next round already.

        A peer that has waited for a slow neighbour until one deadline can just miss the next.
        """
        round = self.exchange.round
        neighbours = self.partners(round)
        is_behind = not neighbours.isdisjoint(self.registry.publishers(round + 1))
        return not is_behind and not neighbours.isdisjoint(self.registry.publishers(round))

    def chunks_fetched_by(self, peer: PeerId, owner: PeerId, round: int) -> Bitfield:
        is_fetched = peer == owner or owner in self._neighbours_of(peer, round)
        return self._all if is_fetched else self._none

    def on_members_changed(self, roster: ev.RosterUpdated) -> Effects:
        return [*self._update_wanted_chunks(), *super().on_members_changed(roster)]

    def on_round_opened(self, event: ev.RoundOpened, now: float) -> Effects:
        return [*super().on_round_opened(event, now), *self._update_wanted_chunks()]

    def _update_wanted_chunks(self) -> list[TransferEffect]:
        """Choose again which chunks to fetch, because the round or the members have changed.

        This ends with the training: once a peer has published its update, members that come or go
        change nothing for the round. It also ends after the last round, when members leave one by
        one.
        """
        exchange = self.exchange
        if exchange.phase != "training" or exchange.round > exchange.round_terms.total:
            return []
        # A member that is expected back keeps its neighbours, and returns to its old position.
        members = (*exchange.live, *exchange.pace.expected_back)
        if len(members) == len(exchange.live) or set(members) != set(self._roster):
            self.set_members(members)
        exchange.announcer.reannounce_all()  # others may want other chunks now
        effects: list[TransferEffect] = []
        for known in self.registry:
            update, owner, round = known.manifest.update, known.manifest.owner, known.manifest.round
            is_open = round >= exchange.round or update in exchange.restored_blocks
            if known.merged_in is not None or not is_open:
                continue
            wanted = self.wanted_by(self.local, known.manifest)
            if wanted == known.wanted:
                continue
            self.registry.set_wanted(known, wanted)
            effects.extend(exchange.downloader.stop_update(update))
            if not known.is_complete:
                blocks = exchange.restored_blocks.get(update, {})
                ages = self.registry.rounds_since_merged(owner, round)
                exchange.downloader.resume_update(known, ages, blocks)
        return effects


class NeighbourRoute(PartialRoute):
    """A peer fetches its overlay neighbours' updates.

    That is decentralised SGD (Lian et al., NeurIPS 2017) with Metropolis weights (Xiao, Boyd, Kim
    2007). They are doubly stochastic, so a complete round keeps the mean over all peers. The weight
    of an update that did not arrive goes to the others in proportion.
    """

    mode = Mode(passes_updates_on=False, uses_num_samples=False)

    def weight(self, owner: PeerId, round: int, num_samples: int) -> float:
        """1 / (1 + the larger degree) for a neighbour, and the rest for the peer itself."""
        mine = self.partners(round)

        def metropolis(other: PeerId) -> float:
            degree = len(self._neighbours_of(other, round))
            return 1.0 / (1.0 + max(len(mine), degree))

        if owner != self.local:
            return metropolis(owner)
        return 1.0 - math.fsum(map(metropolis, mine))  # sum() rounds by the version of Python


class FragmentRoute(PartialRoute):
    """A peer fetches a random share of the chunks of each neighbour's update.

    The chunks are drawn anew for each round, owner and receiver, so that each peer gets another
    mix. Each chunk is averaged over the versions that arrived, by their number of samples. On a
    full overlay that is DivShare (de Vos et al., WWW 2025), except that DivShare fixes how many
    peers receive a chunk, and here each receives it with the same probability.
    """

    mode = Mode(passes_updates_on=False, fetches_whole_updates=False)

    def __init__(self, exchange: ExchangeState) -> None:
        super().__init__(exchange)
        self._fragment = lru_cache(MAX_FRAGMENTS)(self._draw)

    def chunks_fetched_by(self, peer: PeerId, owner: PeerId, round: int) -> Bitfield:
        chunks = super().chunks_fetched_by(peer, owner, round)
        return chunks if peer == owner or not chunks.count else self._fragment(peer, owner, round)

    def close(self) -> RoundOutcome:
        """With few chunks, a round may draw none of any neighbour."""
        round = self.exchange.round
        others = self.partners(round) & self.exchange.live.keys()
        is_any_drawn = any(self.chunks_fetched_by(self.local, p, round).count for p in others)
        return super().close()._replace(is_connected=bool(others) and not is_any_drawn)

    def _draw(self, peer: PeerId, owner: PeerId, round: int) -> Bitfield:
        chunks, terms = self.exchange.num_chunks, self.exchange.terms
        start = hashlib.sha256(f"fragment {terms.seed} {round} {owner} {peer} ".encode())
        drawn = Bitfield(chunks)
        for chunk in range(chunks):
            draw = start.copy()
            draw.update(chunk.to_bytes(4, "big"))
            if int.from_bytes(draw.digest()[:8], "big") < terms.fragment_share * 2**64:
                drawn.add(chunk)
        return drawn

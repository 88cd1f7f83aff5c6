"""Chooses the chunks that this peer names if it decides a round."""

from collections import Counter
from collections.abc import Iterable, Mapping

from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.reduce.round_state import is_mean
from p2pfl_torrent.core.seals.seal import NamedUpdate, Seal, name_update
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate


class Naming:
    """Names the chunks that have left their owners, so that no slow link delays the others.

    Such a chunk is here, or half of the neighbours have announced it. So a decider with a slow
    downlink names what its neighbours have, and one with a slow uplink only what it has delivered.

    Attributes:
        awaits_delivery: whether ``is_own_delivered`` has last returned False.
    """

    def __init__(self, exchange: ExchangeState) -> None:
        self.awaits_delivery = False
        self._exchange = exchange
        self._needs_majority = not is_mean(exchange.terms)

    def name_updates(self, members: int) -> list[NamedUpdate]:
        """Return the updates of a round in which so many members take part."""
        exchange = self._exchange
        publishers = sorted(exchange.registry.publishers(exchange.round))
        found = (exchange.registry.find(owner, exchange.round) for owner in publishers)
        updates = {
            known.manifest.owner: known
            for known in found
            if known is not None and known.manifest.header.base_hash == exchange.start
        }
        spread = {owner: self._spread_chunks(known) for owner, known in updates.items()}
        named = self._once_per_site(spread)
        omitted = self._minorities(named.values(), members)
        return [
            name_update(owner, updates[owner].manifest.update, kept)
            for owner, chunks in named.items()
            if (kept := chunks - omitted).count
        ]

    def is_own_delivered(self) -> bool:
        """Whether this peer could name all that it has of its own update."""
        exchange = self._exchange
        own = exchange.registry.find(exchange.local, exchange.round)
        self.awaits_delivery = own is not None and (own.held - self._spread_chunks(own)).count > 0
        return not self.awaits_delivery

    def is_sound(self, seal: Seal, members: int) -> bool:
        """Whether each chunk has a majority's updates or none, if the aggregator needs that."""
        named = (each.counted(self._exchange.num_chunks) for each in seal.updates)
        return not self._minorities(named, members).count

    def _spread_chunks(self, known: KnownUpdate) -> Bitfield:
        exchange = self._exchange
        owner = known.manifest.owner
        witnesses = (exchange.downloader.holders & exchange.live.keys()) - {owner}
        chunks = Bitfield(exchange.num_chunks)
        # Without a deadline, the others wait for this peer's update however long it takes.
        if owner != exchange.local or not (witnesses and exchange.round_terms.has_countdown):
            chunks.update(known.held)
        if not chunks.complete:
            update = known.manifest.update
            announced = (exchange.downloader.announced_by(peer, update) for peer in witnesses)
            counts = _count(each for each in announced if each is not None)
            chunks.update(chunk for chunk, count in counts.items() if 2 * count >= len(witnesses))
        return chunks

    def _once_per_site(self, named: Mapping[PeerId, Bitfield]) -> Mapping[PeerId, Bitfield]:
        """Leave each chunk of a site that has published under several keys to its oldest key."""
        exchange = self._exchange
        former_keys = exchange.pace.former_keys
        if not former_keys.successors(named, exchange.round):
            return named
        kept = {owner: Bitfield(exchange.num_chunks) for owner in named}
        for chunk in range(exchange.num_chunks):
            owners = (owner for owner, chunks in named.items() if chunk in chunks)
            for owner in former_keys.one_per_site(owners, exchange.round):
                kept[owner].add(chunk)
        return kept

    def _minorities(self, named: Iterable[Bitfield], members: int) -> Bitfield:
        """Return the chunks of which the aggregator needs a majority's updates, and has fewer."""
        counts = _count(named) if self._needs_majority else {}
        rare = (chunk for chunk, count in counts.items() if 2 * count <= members)
        return Bitfield.from_indices(self._exchange.num_chunks, rare)


def _count(bitfields: Iterable[Bitfield]) -> Counter[int]:
    return Counter(chunk for chunks in bitfields for chunk in chunks)

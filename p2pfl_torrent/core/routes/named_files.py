"""Follows the download of the files that a seal names."""

from functools import partial

from p2pfl_torrent.core.exchange.exchange_events import Contribution
from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.exchange.round_closing import named_contribution
from p2pfl_torrent.core.membership.activity import short_id
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.seals.seal import SignedSeal
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate


class NamedFiles:
    """The files of the seal that this peer follows."""

    def __init__(self, exchange: ExchangeState, signed: SignedSeal) -> None:
        self.signed = signed
        self._exchange = exchange
        self._named = {UpdateId(each.update): each for each in signed.seal.updates}
        self._by_owner = {each.owner: each for each in signed.seal.updates}
        self._incomplete = set(self._named)
        self._unchecked = set(self._named)  # whose manifests have yet to arrive

    @property
    def is_own(self) -> bool:
        """Whether this peer has signed the seal, so that no other may have its result yet."""
        return self.signed.decider == self._exchange.local

    def chunks(self, owner: PeerId) -> Bitfield:
        """Return the chunks of an owner's update that count."""
        named = self._by_owner.get(short_id(owner))
        num_chunks = self._exchange.num_chunks
        return Bitfield(num_chunks) if named is None else named.counted(num_chunks)

    def seek_manifests(self) -> None:
        """Request the missing manifests from the neighbours."""
        exchange = self._exchange
        for update in self._named:
            if update not in exchange.registry:
                exchange.downloader.seek_manifest(update, exchange.round, sorted(exchange.live))

    @property
    def is_complete(self) -> bool:
        """Whether all files are here."""
        return not self._incomplete

    @property
    def bytes_missing(self) -> int:
        """The size of the missing chunks whose manifests are here."""
        return sum(
            known.manifest.entries[chunk].size
            for known in filter(None, map(self._exchange.registry.get, self._incomplete))
            for chunk in known.wanted - known.held
        )

    def are_at_most_neighbours(self) -> bool:
        """Whether over half of the neighbours have announced all the chunks that are missing."""
        exchange = self._exchange
        updates = filter(None, map(exchange.registry.get, self._incomplete))
        missing = {known.manifest.update: known.wanted - known.held for known in updates}
        neighbours = exchange.downloader.holders & exchange.live.keys()

        def has_all(peer: PeerId) -> bool:
            announced = partial(exchange.downloader.announced_by, peer)
            none = Bitfield(exchange.num_chunks)
            return not any((missing[u] - (announced(u) or none)).count for u in missing)

        return 2 * sum(map(has_all, neighbours)) > len(neighbours)

    def find_fault(self) -> str:
        """Review what has arrived, and return why to give the seal up; empty if it is sound."""
        registry = self._exchange.registry
        for known in list(filter(None, map(registry.get, self._unchecked))):
            if not self._fits(known):
                return "the seal names an update that does not belong to it"
            self._unchecked.remove(known.manifest.update)
        self._incomplete = {
            update
            for update in self._incomplete
            if update in self._unchecked or not registry[update].is_complete
        }
        return ""

    def _fits(self, known: KnownUpdate) -> bool:
        manifest = known.manifest
        seal = self.signed.seal
        is_owners = short_id(manifest.owner) == self._named[manifest.update].owner
        return is_owners and (manifest.round, manifest.header.base_hash) == (seal.round, seal.start)

    def complete_owners(self) -> set[PeerId]:
        """Return the owners of which all chunks count. It needs ``is_complete``."""
        registry = self._exchange.registry
        return {registry[u].manifest.owner for u, named in self._named.items() if not named.chunks}

    def contributions(self) -> tuple[Contribution, ...]:
        """Return what counts, in the order in which all peers sum it. It needs ``is_complete``."""
        updates = (self._exchange.registry[update] for update in self._named)
        return tuple(map(self._contribution, sorted(updates, key=lambda k: k.manifest.owner)))

    def _contribution(self, known: KnownUpdate) -> Contribution:
        exchange = self._exchange
        depths = dict.fromkeys(self.chunks(known.manifest.owner), EXACT)
        return named_contribution(
            known.manifest, depths, exchange.num_chunks, exchange.registry, exchange.dead
        )

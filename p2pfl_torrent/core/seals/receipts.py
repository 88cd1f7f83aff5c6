"""Reads from the seals which of a peer's changes have counted, so that it can keep the others."""

from collections.abc import Callable, Iterable, Set
from typing import NamedTuple

from p2pfl_torrent.core.membership.activity import short_id
from p2pfl_torrent.core.seals.seal import Seal, SignedSeal
from p2pfl_torrent.core.seals.seal_machine import SealMachine
from p2pfl_torrent.core.transfer.manifest import Manifest


class Receipt(NamedTuple):
    """What has become of this peer's update in a round.

    Attributes:
        counted: the chunks that are in the round's result, or that may be, or will count later.
        keeps_weights: whether the update's chain has lost a fork. The peer then carries over all by
            which the update differs from the new model, since it has what the chain has learned.
    """

    counted: Set[int]
    keeps_weights: bool = False


class Receipts:
    """Makes the receipts of this peer's updates. In case of doubt, a chunk has counted.

    Args:
        counted_by: returns the chunks of an update that count by a seal of its round.
    """

    def __init__(
        self,
        seals: SealMachine,
        num_chunks: int,
        counted_by: Callable[[Seal, Manifest], Iterable[int]],
    ) -> None:
        self._seals = seals
        self._everything = frozenset(range(num_chunks))
        self._counted_by = counted_by
        self._carried: frozenset[int] = frozenset()  # chunks, from the round before

    def of_closed_round(self, update: Manifest, merged: SignedSeal | None) -> Receipt:
        """Return the receipt of a round that this peer has closed, with or without a seal."""
        return self._by_seals(update, [] if merged is None else [merged.seal])

    def of_missed_round(self, update: Manifest) -> Receipt:
        """Return the receipt of a round whose result was downloaded, or stored before a restart."""
        known = (each.seal for each in self._seals.known.of_round(update.round))
        seals = [seal for seal in known if seal.start == update.header.base_hash]
        return self._by_seals(update, seals) if seals else self._by_later_seal(update)

    def _by_seals(self, update: Manifest, seals: Iterable[Seal]) -> Receipt:
        counted = {chunk for seal in seals for chunk in self._counted_by(seal, update)}
        self._carried = self._everything - counted
        return Receipt(counted)

    def _by_later_seal(self, update: Manifest) -> Receipt:
        """Return the receipt of an update whose seal is unknown, or whose chain has lost."""
        head = self._seals.head
        owner = short_id(update.owner)
        if head is None or head.round < update.round:
            return Receipt(self._everything)
        counted_in = head.seal.last_rounds().get(owner, 0)
        if counted_in >= update.round:
            return Receipt(self._everything)
        lost_head = self._seals.lost_head
        if lost_head is None:  # as after an upgrade, where the start may have been a site's own
            has_lost = bool(self._seals.known.of_round(update.round))
        else:
            has_lost = counted_in < lost_head.seal.last_rounds().get(owner, 0)
        if has_lost:
            return Receipt(frozenset(), keeps_weights=True)
        # What the update has carried may have counted in this chain a round earlier.
        return Receipt(self._carried if counted_in == update.round - 1 else frozenset())

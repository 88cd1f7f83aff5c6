"""Reads from the seals which of a peer's changes have counted, so that it can keep the others."""

from collections.abc import Callable, Iterable, Set

from p2pfl_torrent.core.seals.seal import Seal, SignedSeal
from p2pfl_torrent.core.seals.seal_machine import SealMachine
from p2pfl_torrent.core.transfer.manifest import Manifest


class Receipts:
    """Finds the chunks of this peer's updates that have counted. In case of doubt, a chunk has.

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

    def of_closed_round(self, update: Manifest, merged: SignedSeal | None) -> Set[int]:
        """Return them for a round that this peer has closed, with or without a seal."""
        return self._by_seals(update, [] if merged is None else [merged.seal])

    def of_missed_round(self, update: Manifest, later: SignedSeal | None) -> Set[int]:
        """Return them for a downloaded state, given its seal; None if that is not known."""
        if later is not None and later.round == update.round:
            return self._by_seals(update, [later.seal])
        known = self._seals.known.of_round(update.round)
        seals = [each for each in known if each.seal.start == update.header.base_hash]
        last = update.round if later is None else self._seals.last_counted(later)
        if last < update.round:  # so a seal that names the update belongs to a chain that has lost
            seals = [each for each in seals if self._seals.last_counted(each) < update.round]
        if seals:
            return self._by_seals(update, [each.seal for each in seals])
        if last >= update.round:
            return self._everything
        # What the update has carried may have counted in this chain a round earlier.
        return self._carried if last == update.round - 1 else frozenset()

    def _by_seals(self, update: Manifest, seals: Iterable[Seal]) -> Set[int]:
        counted = {chunk for seal in seals for chunk in self._counted_by(seal, update)}
        self._carried = self._everything - counted
        return counted

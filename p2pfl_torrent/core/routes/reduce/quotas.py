"""Limits what one member can make this peer store and compute in a round."""

from collections import Counter

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.manifest import Level, Manifest

MAX_SIGNATURES = 2  # by one member in a round, times the chunks; a correct member signs each once
MAX_SUMS = 4  # chunks summed for one member in a round, times the chunks; it checks each about once


class Quotas:
    """Counts the averages that each member has signed, and the sums that it has requested."""

    def __init__(self, num_chunks: int) -> None:
        self._num_chunks = num_chunks
        self._num_summed: Counter[PeerId] = Counter()
        self._signed: Counter[tuple[int, PeerId, Level]] = Counter()

    def begin_round(self, oldest_round: int) -> None:
        """Allow sums again, and forget the averages of rounds before the oldest that is kept."""
        self._num_summed.clear()
        for key in [key for key in self._signed if key[0] < oldest_round]:
            del self._signed[key]

    def allows(self, averages: Manifest) -> bool:
        """Whether a manifest of averages is within its signer's limit.

        Each manifest has at least one average, so this also limits their number.
        """
        signed = self._signed[averages.round, averages.owner, averages.level]
        return signed + len(averages.sources) <= MAX_SIGNATURES * self._num_chunks

    def charge_averages(self, averages: Manifest) -> None:
        """Count a manifest of averages."""
        self._signed[averages.round, averages.owner, averages.level] += len(averages.sources)

    def charge_sums(self, member: PeerId, num_chunks: int) -> bool:
        """Count a request for sums, and return whether it is within the member's limit."""
        self._num_summed[member] += num_chunks
        return self._num_summed[member] <= MAX_SUMS * self._num_chunks

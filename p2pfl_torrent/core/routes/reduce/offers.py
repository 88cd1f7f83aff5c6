"""Decides which files this peer's updates offer to leads: how many layers, or none at all.

The exact files are always offered. ``collecting`` decides which files a lead takes.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from statistics import median_low

from p2pfl_torrent.core.exchange.depths import Offer
from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.routes.reduce.receipts import counted_depths
from p2pfl_torrent.core.transfer.manifest import OwnerNeeds

DEPTH_MARGIN = 2  # layers more and fewer than counted last; each about doubles the bytes
SAFE_SHARE = 1 / 40  # of the exchange timeout; a tenth of the time that leads wait for exact files


class Offers:
    """Chooses each offer by what became of the one before.

    Attributes:
        coding_seconds: how long it took to make the last update with layers; 0 before the first.
    """

    def __init__(self, exchange: ExchangeState) -> None:
        self.coding_seconds = 0.0
        self._exchange = exchange
        self._coding_since: float | None = None
        self._quick_round = 0
        self._downlink = 0

    def choose(self, now: float, is_jump: bool, uplink: int) -> Offer:
        """Return the offer of the current round.

        Args:
            uplink: this peer's, in bytes per second; 0 if it is unknown.
        """
        layout, counted = self._exchange.layout, self._counted_last()
        depths = _depths_of_layers(layout.num_layers, counted)
        if layout.compression.progressive_share:  # leads wait for all layers
            depths = sorted({*depths, layout.num_layers})
        has_counted = len(counted) == len(layout.chunks) and min(counted) >= layout.num_layers
        if has_counted and self._will_be_exact(uplink):
            depths = []
        self._coding_since = now if depths else None
        return Offer([*depths, EXACT], OwnerNeeds(is_jump, self._downlink))

    def finish_coding(self, now: float) -> None:
        """Record that the update with the last offer is published."""
        if self._coding_since is not None:
            self.coding_seconds, self._coding_since = now - self._coding_since, None

    def finish_round(self, downlink: int, *, was_quick: bool) -> None:
        """Record how the averages of the current round have arrived.

        Args:
            downlink: as in ``OwnerNeeds``.
            was_quick: whether all were exact, and came so soon that layers would not have paid.
        """
        self._downlink = downlink
        self._quick_round = self._exchange.round if was_quick else 0

    def _counted_last(self) -> Collection[int]:
        """Return the depths with which the chunks of this peer's last update have counted."""
        registry, round = self._exchange.registry, self._exchange.round - 1
        last = registry.find(self._exchange.local, round)
        if last is None:
            return ()
        return counted_depths(registry, round).get(last.manifest.update, {}).values()

    def _will_be_exact(self, uplink: int) -> bool:
        """Whether leads will take the exact files, so that layers would be coded in vain."""
        exchange, terms = self._exchange, self._exchange.round_terms
        layout = exchange.layout
        if self._quick_round == exchange.round - 1 and not layout.compression.progressive_share:
            return True
        is_last = exchange.round >= terms.total
        return is_last and layout.spec.nbytes <= uplink * SAFE_SHARE * terms.exchange_timeout


def _depths_of_layers(num_layers: int, counted: Collection[int]) -> Sequence[int]:
    """Return the depths of the files of layers for leads, which take as many as arrive in time.

    Each file costs messages, so layers share one where a lead is unlikely to stop between them.

    Args:
        counted: the depths with which the chunks of the last update have counted. On a slow link,
            layers far beyond those would only be in the way of the averages.
    """
    if not counted:
        return range(1, num_layers + 1)
    usual = min(median_low(counted), num_layers)
    least, most = max(1, usual - DEPTH_MARGIN), min(usual + DEPTH_MARGIN, num_layers)
    return sorted({least, most}) if usual == num_layers else range(least, most + 1)

"""Lets an uplink that cannot deliver an update by the deadline deliver a part of each new one.

Left alone, it would serve all fetchers side by side, and old requests before new ones. It would
then fall further behind in each round, until nothing arrives in time.
"""

from p2pfl_torrent.core.exchange.exchange_events import ExchangeEffect
from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate

INTERVAL = 0.05  # seconds between two looks at all updates, at least
SLOT_SHARE = 0.5  # of the deadline, for which a fetcher that has hung can hold an upload slot


class SlowUplinks:
    """Decides which updates are superseded, and whether this peer's upload queue is narrow."""

    def __init__(self, exchange: ExchangeState) -> None:
        self._exchange = exchange
        self._next_look = 0.0

    def advance(self, now: float) -> list[ExchangeEffect]:
        """Review both. Call it after every event."""
        if now < self._next_look and not self._exchange.may_close:
            return []
        self._next_look = now + INTERVAL
        self._review_own_uplink(now)
        return self._prefer_new_updates(now)

    def _prefer_new_updates(self, now: float) -> list[ExchangeEffect]:
        """Postpone an owner's earlier updates while a newer one that could count is incomplete."""
        exchange = self._exchange
        cancels: list[ExchangeEffect] = []
        incomplete = [
            known.manifest
            for known in exchange.registry
            if known.manifest.round <= exchange.round
            and known.merged_in is None
            and not known.is_complete
        ]
        newest: dict[PeerId, int] = {}
        for manifest in incomplete:
            newest[manifest.owner] = max(manifest.round, newest.get(manifest.owner, 0))
        for manifest in incomplete:
            is_superseded = manifest.round < newest[manifest.owner]
            cancels += exchange.downloader.set_superseded(manifest.update, is_superseded)
        return [*cancels, *exchange.request_all(now)] if cancels else []

    def _review_own_uplink(self, now: float) -> None:
        """Judge the uplink by the newest update that has arrived, or has had a deadline's time."""
        exchange = self._exchange
        timeout = exchange.round_terms.exchange_timeout
        neighbours = exchange.uploader.fetchers & exchange.live.keys()
        for round in range(exchange.round, exchange.oldest_round() - 1, -1):
            own = exchange.registry.find(exchange.local, round)
            if own is None:
                continue
            has_arrived = any(
                exchange.downloader.has_all(peer, own.manifest.update) for peer in neighbours
            )
            if has_arrived or now >= own.seen_at + timeout:
                exchange.uploader.set_narrow(SLOT_SHARE * timeout if self._is_cut(own) else 0.0)
                return

    def _is_cut(self, own: KnownUpdate) -> bool:
        """Whether several neighbours wait for an update, and their own links are not the cause."""
        exchange = self._exchange
        neighbours = exchange.uploader.fetchers & exchange.live.keys()
        has_all = exchange.downloader.has_all
        if len(neighbours) < 2 or any(has_all(peer, own.manifest.update) for peer in neighbours):
            return False
        return any(
            has_all(peer, known.manifest.update)
            for known in exchange.registry
            if known.manifest.round == own.manifest.round
            for peer in neighbours - {known.manifest.owner}
        )

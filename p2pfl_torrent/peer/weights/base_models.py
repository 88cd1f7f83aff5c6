"""Finds the weights from which an update was trained, and replaces a damaged checkpoint."""

from collections.abc import Collection
from contextlib import suppress

import trio

from p2pfl_torrent.core.errors import DiskFullError
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.peer.weights.state_fetcher import StateFetcher
from p2pfl_torrent.store import Checkpoints, Store, StoreError

MERGE_PAUSE = 1.0  # seconds between two requests for weights that members are still computing


class BaseModels:
    """Finds the weights with a given hash: in this peer's checkpoints, or at other peers.

    A checkpoint whose hash is wrong counts as missing.

    Args:
        initial: hash of the swarm's start weights.
    """

    def __init__(
        self,
        store: Store,
        checkpoints: Checkpoints,
        state_fetcher: StateFetcher,
        initial: bytes,
    ) -> None:
        self._store = store
        self._checkpoints = checkpoints
        self._state_fetcher = state_fetcher
        self._initial = initial

    async def _fetch(
        self, model_hash: bytes, members: Collection[PeerId], timeout: float
    ) -> Arrays | None:
        # Progress does not postpone this deadline, since the round waits for the result.
        with trio.move_on_after(timeout) as limit, suppress(DiskFullError):
            return await self._state_fetcher.fetch_from_all(
                sorted(members).copy, model_hash, limit.deadline, is_kept=False
            )
        return None

    async def fetch_result(
        self, round: int, model_hash: bytes, members: Collection[PeerId], timeout: float
    ) -> Arrays | None:
        """Fetch the weights that a round ended with, waiting for members that are still in it."""
        until = trio.current_time() + timeout
        while members and trio.current_time() < until:
            claims = await self._state_fetcher.ask_claims(sorted(members))
            weights = await self._fetch(model_hash, members, timeout)
            if weights is not None or all(claim.round > round for claim in claims.values()):
                return weights
            await trio.sleep(MERGE_PAUSE)
        return None

    async def load(self, base_hash: bytes) -> Arrays | None:
        """Load stored weights, memory-mapped; None if this peer does not have them."""
        round = self.round_of(base_hash)
        if round is None or not self._checkpoints.path(round).exists():
            return None
        try:
            return await trio.to_thread.run_sync(self._checkpoints.load, round, base_hash)
        except StoreError:
            return None

    def round_of(self, base_hash: bytes) -> int | None:
        """Return the round that ended with this hash; 0 for the start weights, None if unknown."""
        return 0 if base_hash == self._initial else self._store.find_round(base_hash)

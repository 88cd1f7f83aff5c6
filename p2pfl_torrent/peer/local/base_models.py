"""Loads and fetches the models that updates were trained from.

Needed only if the swarm sends changes instead of weights (``chunk.delta``, ``topk``), or fills
missing chunks with earlier changes (``bittorrent.fill: recycle``).
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from contextlib import suppress

import trio

from p2pfl_torrent.core.errors import DiskFullError
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.manifest import Manifest, UpdateId
from p2pfl_torrent.peer.weights.state_fetcher import StateFetcher
from p2pfl_torrent.store import Checkpoints, Store, StoreError

MAX_FETCHED = 2  # bases fetched in one round; each is a whole model in memory until the merge
MAX_BASE_SHARES = 2  # bases that may share a slot's time, if there are more bases than slots
MERGE_PAUSE = 1.0  # seconds between two requests for weights that members are still computing


class BaseModels:
    """Finds the base model that a manifest names: in this peer's checkpoints, else at other peers.

    A checkpoint whose hash is wrong counts as missing.

    Args:
        initial: hash of the swarm's start weights.
        timeout: seconds that fetching may take in one round.
    """

    def __init__(
        self,
        store: Store,
        checkpoints: Checkpoints,
        state_fetcher: StateFetcher,
        initial: bytes,
        timeout: float,
    ) -> None:
        self._store = store
        self._checkpoints = checkpoints
        self._state_fetcher = state_fetcher
        self._initial = initial
        self._timeout = timeout
        self._fairness = _FetchFairness()

    async def load(self, manifests: Iterable[Manifest]) -> dict[UpdateId, Arrays | None]:
        """Load the base of each manifest, memory-mapped; None if this peer does not have it."""
        base_hashes = {manifest.update: manifest.header.base_hash for manifest in manifests}
        loaded = {base: await self._load(base) for base in set(base_hashes.values())}
        return {update: loaded[base] for update, base in base_hashes.items()}

    async def fetch_missing(
        self, manifests: Sequence[Manifest], bases: dict[UpdateId, Arrays | None]
    ) -> dict[UpdateId, Arrays | None]:
        """Return ``bases`` with some of the missing ones, fetched from the owners of their updates.

        At most ``MAX_FETCHED`` bases are fetched, in parallel slots and in the order of
        `_FetchFairness`. If a base cannot be fetched, its slot tries the next one. The whole call
        takes ``timeout`` seconds at most. If there are more bases than slots, each base gets a
        share of that time. So an owner that names a base which nobody has, or sends one slowly,
        does not keep others from being fetched.
        """
        missing = {update for update, base in bases.items() if base is None}
        owners: defaultdict[bytes, set[PeerId]] = defaultdict(set)
        for manifest in manifests:
            if manifest.update in missing:
                owners[manifest.header.base_hash].add(manifest.owner)
        queue = deque(self._fairness.order(owners))
        bases_per_slot = min(math.ceil(len(queue) / MAX_FETCHED), MAX_BASE_SHARES)
        fetched: dict[bytes, Arrays] = {}

        async def fetch_in_slot() -> None:
            while queue:
                base_hash = queue.popleft()
                self._fairness.record_slot(owners[base_hash])
                timeout = self._timeout / bases_per_slot
                base = await self.fetch_start_weights(base_hash, owners[base_hash], timeout)
                if base is not None:
                    fetched[base_hash] = base
                    return

        with trio.move_on_after(self._timeout):
            async with trio.open_nursery() as nursery:
                for _ in range(MAX_FETCHED):
                    nursery.start_soon(fetch_in_slot)
        base_hashes = {manifest.update: manifest.header.base_hash for manifest in manifests}
        return {
            update: fetched.get(base_hashes[update]) if update in missing else base
            for update, base in bases.items()
        }

    async def fetch_start_weights(
        self,
        base_hash: bytes,
        owners: Collection[PeerId],
        timeout: float | None = None,
        *,
        is_hurried: bool = False,
    ) -> Arrays | None:
        """Fetch start weights from the peers that trained from them; None if that fails.

        Args:
            is_hurried: whether to give up as soon as the time seems too short.
        """
        # Progress does not postpone this deadline, since the round waits for the result.
        with trio.move_on_after(timeout or self._timeout) as limit, suppress(DiskFullError):
            return await self._state_fetcher.fetch_from_all(
                sorted(owners).copy, base_hash, limit.deadline, is_kept=False, is_hurried=is_hurried
            )
        return None

    async def fetch_result(
        self, round: int, model_hash: bytes, members: Collection[PeerId], timeout: float
    ) -> Arrays | None:
        """Fetch the weights that a round ended with, waiting for members that are still in it."""
        until = trio.current_time() + timeout
        while members and trio.current_time() < until:
            claims = await self._state_fetcher.ask_claims(sorted(members))
            weights = await self.fetch_start_weights(model_hash, members, timeout)
            if weights is not None or all(claim.round > round for claim in claims.values()):
                return weights
            await trio.sleep(MERGE_PAUSE)
        return None

    async def _load(self, base_hash: bytes) -> Arrays | None:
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


class _FetchFairness:
    """Chooses the order in which bases are fetched, so that a few owners cannot use all slots.

    A base's waiting time is the sum of its owners' waiting times: the calls since a base of theirs
    last had a slot. So bases of many updates come first, and every base gets a slot in the end.
    """

    def __init__(self) -> None:
        self._num_calls = 0  # of `order`; the unit of all times here
        # The keys are members, of which a run has a limited number.
        self._last_slot: dict[PeerId, int] = {}

    def order(self, owners: Mapping[bytes, Set[PeerId]]) -> list[bytes]:
        """Return the bases to fetch in this call, those that have waited longest first."""
        self._num_calls += 1

        def waiting_time(base_hash: bytes) -> int:
            return sum(
                self._num_calls - self._last_slot.setdefault(owner, self._num_calls - 1)
                for owner in owners[base_hash]
            )

        return sorted(owners, key=lambda base_hash: (-waiting_time(base_hash), base_hash))

    def record_slot(self, owners: Set[PeerId]) -> None:
        """Note that a base of these owners got a slot, whether it arrives or not."""
        self._last_slot.update(dict.fromkeys(owners, self._num_calls))

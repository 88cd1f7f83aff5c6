"""Writes updates to the store. While the disk is full, the data waits in memory."""

from collections.abc import Awaitable, Callable, Collection
from functools import partial

import trio
from msgspec.structs import replace

from p2pfl_torrent.core.errors import DiskFullError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.drivers.interfaces import UpdateStore

RETRY_INTERVAL = 1.0  # seconds between attempts to write to a full disk


class DiskWriter:
    """Writes for one swarm, and keeps track of whether the disk is full.

    Only blocks that were already requested when the disk became full wait in memory, since no
    others are requested until there is space.

    Args:
        on_change: called with the error when the disk is full, and with None when there is space
            again.
    """

    def __init__(
        self, store: UpdateStore, on_change: Callable[[DiskFullError | None], None]
    ) -> None:
        self._store = store
        self._on_change = on_change
        self._pending: list[ev.StoreBlocks] = []
        self._num_retries = 0  # number of steps that `retry` repeats now
        self._error: DiskFullError | None = None
        self._state_changed = trio.Event()

    async def run(self) -> None:
        """Write the waiting data when there is space again, until cancelled."""
        while True:
            error = self._error
            if error is None:
                await self._state_changed.wait()
                continue
            self._on_change(error)
            await self._wait_for_space()
            self._on_change(None)

    async def _wait_for_space(self) -> None:
        """Retry until all waiting data is written."""
        while not self.has_space:
            await trio.sleep(RETRY_INTERVAL)
            self._write_pending()

    @property
    def has_space(self) -> bool:
        """Whether nothing waits for space on the disk."""
        return self._error is None

    def write(self, effect: ev.StoreManifest | ev.StoreBlocks | ev.StoreComplete) -> None:
        """Carry out a storage effect, at once or when there is space."""
        try:
            if isinstance(effect, ev.StoreBlocks):
                self._store.write(effect.update, effect.chunk, effect.offset, effect.data)
            elif isinstance(effect, ev.StoreComplete):
                self._store.complete_chunk(effect.update, effect.chunk, effect.source)
            else:
                self._store.put_manifest(effect.manifest)
        except DiskFullError as error:
            if isinstance(effect, ev.StoreBlocks):  # copied, because the buffer is reused
                self._pending.append(replace(effect, data=bytes(effect.data)))
            self._report_full(error)

    def has_pending(self, update: UpdateId) -> bool:
        """Whether blocks of an update are waiting, so that it cannot be read completely."""
        return any(blocks.update == update for blocks in self._pending)

    async def wait_until_written(self) -> None:
        """Wait until everything is on the disk."""
        while not self.has_space:
            await self._state_changed.wait()

    async def retry[T](self, step: Callable[[], Awaitable[T]]) -> T:
        """Run a step that writes to the disk, and repeat it as long as the disk is full."""
        is_retrying = False
        try:
            while True:
                try:
                    return await step()
                except DiskFullError as error:
                    self._num_retries += not is_retrying
                    is_retrying = True
                    self._report_full(error)
                    await trio.sleep(RETRY_INTERVAL)
        finally:
            self._num_retries -= is_retrying

    async def run_in_thread[T](self, step: Callable[..., T], *args: object) -> T:
        """Like ``retry``, for a step that blocks: runs it in a thread."""
        return await self.retry(partial(trio.to_thread.run_sync, step, *args))

    async def record(self, step: Callable[[], None]) -> None:
        """Run a step that changes the store's database; returns when that is on the disk."""
        try:
            step()
        except DiskFullError:
            await self.retry(self._record)

    async def _record(self) -> None:
        self._store.flush()

    def discard(self, updates: Collection[UpdateId]) -> None:
        """Drop the waiting data of updates that were deleted from the store."""
        self._pending = [blocks for blocks in self._pending if blocks.update not in updates]

    def _report_full(self, error: DiskFullError) -> None:
        if self.has_space:
            self._error = error
            self._notify()

    def _write_pending(self) -> None:
        pending, self._pending = self._pending, []
        try:
            self._store.flush()
            while pending:
                blocks = pending[0]
                self._store.write(blocks.update, blocks.chunk, blocks.offset, blocks.data)
                del pending[0]
        except DiskFullError:
            self._pending[:0] = pending
            return
        if not self._num_retries:
            self._error = None
            self._notify()

    def _notify(self) -> None:
        self._state_changed.set()
        self._state_changed = trio.Event()

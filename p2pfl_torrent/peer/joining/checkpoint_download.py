"""Downloads a checkpoint from several members at once."""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing

import trio

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.range_scheduler import RangeRequest, RangeScheduler, ReceivedRange
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.protocols.state_protocol import READ_BYTES, RangeNotSupportedError
from p2pfl_torrent.store.partial_download import PartialDownload

POLL_INTERVAL = 1.0  # seconds between two checks for new members and for parts to reassign
RETRY_DELAY = 5.0  # seconds before a member that failed is asked again
RECORDED_SHARE = 0.01  # of the file: at most this much is downloaded again after a kill

RequestRange = Callable[[PeerId, int, int], AsyncGenerator[bytearray, None]]
"""Requests a range of bytes from a member, and yields them in parts of ``READ_BYTES``; yields
nothing if the member does not have them. Raises EdgeClosedError or RemoteProtocolError."""


class CheckpointDownload:
    """The download of one checkpoint file.

    Args:
        file: where the bytes go. It is complete after ``run`` has returned True, but not verified.
        request: requests a range of bytes from a member.
        on_progress: called after each part, and about once a second.

    Attributes:
        size: bytes of the file.
        received: how many of them this download has received; the file may have had others.
        failed: members that did not send all that they were asked for.
        whole_only: members among them that can only send the whole file.
    """

    def __init__(
        self,
        file: PartialDownload,
        request: RequestRange,
        on_progress: Callable[[CheckpointDownload], object],
    ) -> None:
        self.size = file.size
        self.received = 0
        self.failed: set[PeerId] = set()
        self.whole_only: set[PeerId] = set()
        self._request = request
        self._on_progress = on_progress
        self._file = file
        self._disk_error: OSError | None = None
        self._recorded = 0  # the value of `received` when the file last recorded what is missing
        self._scheduler = RangeScheduler(file.size, READ_BYTES)
        self._scheduler.continue_with(file.missing)
        self._active: dict[PeerId, trio.CancelScope] = {}
        self._retry_at: dict[PeerId, float] = {}
        self._part_finished = trio.Event()

    @property
    def missing(self) -> int:
        """Number of bytes that have not arrived yet."""
        return self._scheduler.missing

    @property
    def senders(self) -> tuple[PeerId, ...]:
        """The members that are sending."""
        return tuple(filter(self._scheduler.is_sending, self._active))

    @property
    def parts(self) -> Sequence[ReceivedRange]:
        """Which member sent which bytes."""
        return self._scheduler.received_ranges

    def fastest_first(self) -> list[PeerId]:
        """Return the members that sent something, the fastest first."""
        return self._scheduler.fastest_first()

    async def run(self, members: Callable[[], Sequence[PeerId]]) -> bool:
        """Download the file; return False if all members fail.

        Args:
            members: returns the members to ask; called about once a second.

        Raises:
            OSError: the disk is full or fails.
        """
        async with trio.open_nursery() as nursery:
            while self.missing and self._disk_error is None:
                for peer in members():
                    if trio.current_time() >= self._retry_at.get(peer, -math.inf):
                        self._retry_at[peer] = math.inf
                        self._active[peer] = trio.CancelScope()
                        nursery.start_soon(self._receive_from, peer, self._assign(peer))
                if not self._active:
                    break
                await self._wait()
                self._on_progress(self)
            nursery.cancel_scope.cancel()
        if self._disk_error is not None:
            raise self._disk_error
        return not self.missing

    async def _wait(self) -> None:
        """Wait until a member has finished its part, at most ``POLL_INTERVAL`` seconds."""
        with trio.move_on_after(POLL_INTERVAL):
            await self._part_finished.wait()

    def _assign(self, peer: PeerId) -> RangeRequest | None:
        part = self._scheduler.assign(peer, trio.current_time())
        if part is not None and part.replaces is not None:
            self._active[part.replaces].cancel()
            self.failed.add(part.replaces)
        return part

    async def _receive_from(self, peer: PeerId, part: RangeRequest | None) -> None:
        """Download parts from a member, until it fails or another member replaces it."""
        with self._active[peer]:
            while self.missing:
                if part is None:
                    await self._wait()
                elif not await self._receive(peer, part):
                    self.failed.add(peer)
                    if peer not in self.whole_only:
                        self._retry_at[peer] = trio.current_time() + RETRY_DELAY
                    break
                part = self._assign(peer)
        self._scheduler.stop_peer(peer, trio.current_time())
        del self._active[peer]
        self._wake()

    def _wake(self) -> None:
        self._part_finished.set()
        self._part_finished = trio.Event()

    async def _receive(self, peer: PeerId, part: RangeRequest) -> bool:
        """Download a part, or as much as is not reassigned; return False if the member fails."""
        try:
            async with aclosing(self._request(peer, part.start, part.stop)) as stream:
                async for data in stream:
                    if not self._scheduler.is_sending(peer):
                        return False  # another member has just replaced it
                    if not self._store(peer, data):
                        return False
                    self._on_progress(self)
                    if not self._scheduler.is_sending(peer):
                        self._wake()
                        return True
        except RangeNotSupportedError:
            self.whole_only.add(peer)
        except (EdgeClosedError, RemoteProtocolError):
            pass  # other members are asked
        return False

    def _store(self, peer: PeerId, data: bytearray) -> bool:
        """Write a member's next bytes; return False if the disk has failed."""
        if self._disk_error is not None:
            return False  # a later record would count the lost bytes as stored
        offset = self._scheduler.add_received(peer, len(data), trio.current_time())
        self.received += len(data)
        try:
            self._file.write(offset, data)
            if self.received - self._recorded >= RECORDED_SHARE * self.size:
                self._recorded = self.received
                self._file.record(self._scheduler.missing_ranges())
        except OSError as error:
            self._disk_error = error
        return self._disk_error is None

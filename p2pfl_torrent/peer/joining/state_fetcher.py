"""Asks members which round they are in, and fetches a round's start weights from them.

The weights are downloaded to the disk from several members at once. They are used only if their
hash is right.
"""

from __future__ import annotations

import math
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing, contextmanager
from pathlib import Path
from typing import TypeVar

import trio

from p2pfl_torrent.core.errors import DiskFullError, RemoteProtocolError
from p2pfl_torrent.core.exchange.state_votes import (
    ASK_PATIENCE,
    MAX_ASKED,
    MAX_EXTENSIONS,
    Derivation,
)
from p2pfl_torrent.core.model.chunking import checkpoint_layout, decode_plain_chunk
from p2pfl_torrent.core.model.tensors import Array, ModelSpec, model_hash
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.manifest import block_hashes
from p2pfl_torrent.core.transfer.range_scheduler import ReceivedRange
from p2pfl_torrent.core.user_events import PeerDropped, PeerEvent, StateProgress, StorageChanged
from p2pfl_torrent.drivers.interfaces import ByteStream, EdgeClosedError
from p2pfl_torrent.peer.joining.checkpoint_download import RETRY_DELAY, CheckpointDownload
from p2pfl_torrent.protocols.state_protocol import (
    State,
    fetch_state,
    request_derivation,
    request_state,
)
from p2pfl_torrent.store.partial_download import PartialDownload, delete_download, open_download

PROGRESS_INTERVAL = 5.0  # seconds between two events about a download; shorter ones report nothing

_T = TypeVar("_T")

OpenState = Callable[[PeerId], Awaitable[ByteStream]]
"""Opens a stream of the state protocol to a member; raises EdgeClosedError if that fails."""


class StateFetcher:
    """Asks members which round they are in, and fetches weights from them.

    Args:
        spec: of the tensors in a checkpoint.
        swarm: the swarm's id.
        directory: for the files that are being downloaded.
        emit: called with events for the user.
    """

    def __init__(
        self,
        spec: ModelSpec,
        swarm: bytes,
        directory: Path,
        open_state: OpenState,
        rng: random.Random,
        emit: Callable[[PeerEvent], object] = lambda event: None,
    ) -> None:
        self._layout = checkpoint_layout(spec)
        self._size = len(self._layout.plain_header(0)[0]) + spec.nbytes
        self._swarm = swarm
        self._directory = directory
        self._open = open_state
        self._rng = rng
        self._emit = emit
        self._failed: set[PeerId] = set()  # members whose last download from them failed
        self._dishonest: set[PeerId] = set()  # members that sent other weights than announced

    async def ask_claims(
        self, members: Sequence[PeerId], timeout: float = ASK_PATIENCE
    ) -> dict[PeerId, State]:
        """Ask a random sample of members for their round, and return the answers.

        Args:
            timeout: seconds for each answer. Members that do not answer in time are left out.
        """
        return await self._ask(members, lambda stream: request_state(stream, self._swarm), timeout)

    async def ask_derivations(
        self, members: Sequence[PeerId], round: int, timeout: float
    ) -> dict[PeerId, Derivation]:
        """As ``ask_claims``, but ask how the members got the model of a round."""
        return await self._ask(
            members, lambda stream: request_derivation(stream, self._swarm, round), timeout
        )

    async def _ask(
        self,
        members: Sequence[PeerId],
        request: Callable[[ByteStream], Awaitable[_T | None]],
        timeout: float,
    ) -> dict[PeerId, _T]:
        answers: dict[PeerId, _T] = {}

        async def ask(peer: PeerId) -> None:
            with trio.move_on_after(timeout):
                try:
                    stream = await self._open(peer)
                    try:
                        answer = await request(stream)
                    finally:
                        await stream.reset()
                except (EdgeClosedError, RemoteProtocolError):
                    return  # left out, like members that do not answer
                if answer is not None:
                    answers[peer] = answer

        async with trio.open_nursery() as nursery:
            for peer in self._rng.sample(members, min(MAX_ASKED, len(members))):
                nursery.start_soon(ask, peer)
        return answers

    async def fetch_from_all(
        self, members: Callable[[], Sequence[PeerId]], base_hash: bytes, deadline: float
    ) -> dict[str, Array] | None:
        """Fetch the weights with this hash from several members at once; faster ones send more.

        A download that is interrupted, also by a kill, is continued by the next call for this hash.

        Args:
            members: returns the members to ask; called repeatedly during the download.
            deadline: trio's time at which to give up. Progress postpones it; see `_Progress`.

        Returns:
            The weights as views of a mapped file; None if no member has them, or they did not
            arrive in time.

        Raises:
            StoreError: the disk fails.
        """
        with trio.move_on_at(deadline) as scope:
            progress, was_full = _Progress(scope, self._emit), False
            while True:
                num_dishonest = len(self._dishonest)
                try:
                    arrays = await self._try_to_fetch(members, base_hash, progress)
                except DiskFullError as error:
                    if not was_full:
                        self._emit(StorageChanged("full", str(error)))
                    was_full = True
                    with progress.paused():
                        await trio.sleep(RETRY_DELAY)
                    continue
                if was_full:
                    was_full = False
                    self._emit(StorageChanged("usable"))
                if arrays is not None:
                    return arrays
                if len(self._dishonest) > num_dishonest:
                    if self._dishonest.issuperset(members()):
                        break
                elif trio.current_time() < deadline:
                    break  # the caller has time to ask for other weights or members
                else:
                    await trio.sleep(RETRY_DELAY)
        return None

    async def _try_to_fetch(
        self, members: Callable[[], Sequence[PeerId]], base_hash: bytes, progress: _Progress
    ) -> dict[str, Array] | None:
        """Download once from several members. If the result is wrong, find out who caused it.

        For that, the senders are asked one after the other for the whole file. As soon as one file
        is right, the parts of the first download are compared with it.
        """
        with open_download(self._directory, self._size, base_hash) as partial:
            download = self._make_download(partial, base_hash, progress)
            is_complete = await download.run(lambda: self._by_reliability(members()))
            first = partial.view()
        senders = download.fastest_first()
        self._failed.difference_update(senders)
        self._failed.update(download.failed)
        suspects = list(download.whole_only)
        if is_complete:
            with progress.paused():
                arrays = await self._decode(first, base_hash)
            delete_download(self._directory)
            if arrays is not None:
                return arrays
            if download.received < self._size:  # the wrong bytes may be from an earlier download
                return await self._try_to_fetch(members, base_hash, progress)
            if len(senders) == 1:
                self._report_dishonest(senders.pop())
            suspects += senders
        received = [(part, _hash_of(part, first)) for part in download.parts if suspects]
        del first  # frees its space on the disk
        for peer in suspects:
            timeout = progress.seconds_left if peer != suspects[-1] else math.inf
            file = await self._download_from(peer, base_hash, timeout, progress)
            if file is None:
                continue
            with progress.paused():
                arrays = await self._decode(file, base_hash)
            if arrays is not None:
                delete_download(self._directory)
                for part, received_hash in received:
                    if _hash_of(part, file) != received_hash:
                        self._report_dishonest(part.peer)
                return arrays
            self._report_dishonest(peer)
        return None

    def _by_reliability(self, members: Sequence[PeerId]) -> Sequence[PeerId]:
        """Return the honest members (all members if there are none), recent failures last."""
        honest = [peer for peer in members if peer not in self._dishonest]
        return sorted(honest or members, key=self._failed.__contains__)

    def _report_dishonest(self, peer: PeerId) -> None:
        if peer not in self._dishonest:
            self._dishonest.add(peer)
            self._emit(PeerDropped(peer, "sent other weights than it had announced", 0.0))

    async def fetch(
        self, peer: PeerId, base_hash: bytes, timeout: float = math.inf
    ) -> dict[str, Array] | None:
        """Fetch the weights with this hash from one member; None if it does not send them.

        Args:
            timeout: seconds for the download, if other members can be asked instead. The member
                gets half of this time, and of the other half the share that it has sent of the
                file. So one that is too slow to finish in time is given up early.
        """
        try:
            file = await self._download_from(peer, base_hash, timeout)
        except DiskFullError:
            return None
        return None if file is None else await self._decode(file, base_hash)

    async def _download_from(
        self,
        peer: PeerId,
        base_hash: bytes,
        timeout: float,
        on_progress: Callable[[CheckpointDownload], object] = lambda download: None,
    ) -> memoryview | None:
        """Download a member's checkpoint file, which is not verified. Args: as ``fetch``."""
        started_at = trio.current_time()

        def extend_deadline(download: CheckpointDownload) -> None:
            share = 1 - download.missing / self._size
            scope.deadline = started_at + timeout * (1 + share) / 2
            on_progress(download)

        self._failed.add(peer)
        with (
            trio.move_on_at(started_at + timeout / 2) as scope,
            open_download(self._directory, self._size) as file,
        ):
            if await self._make_download(file, base_hash, extend_deadline).run(lambda: [peer]):
                self._failed.discard(peer)
                return file.view()
        return None

    def _make_download(
        self,
        file: PartialDownload,
        base_hash: bytes,
        on_progress: Callable[[CheckpointDownload], object],
    ) -> CheckpointDownload:
        async def request(peer: PeerId, start: int, stop: int) -> AsyncGenerator[bytearray, None]:
            stream = await self._open(peer)
            try:
                async with aclosing(
                    fetch_state(stream, self._swarm, base_hash, self._size, start, stop)
                ) as parts:
                    async for part in parts:
                        yield part
            finally:
                await stream.reset()

        return CheckpointDownload(file, request, on_progress)

    async def _decode(self, file: memoryview, base_hash: bytes) -> dict[str, Array] | None:
        """Return the weights in a checkpoint file; None if they do not have this hash."""
        try:
            values = decode_plain_chunk(self._layout, 0, file)
        except RemoteProtocolError:
            return None
        slices = self._layout.chunks[0].slices
        spec = self._layout.spec
        arrays = {
            spec.tensors[part.tensor].name: array
            for part, array in zip(slices, values, strict=True)
        }
        actual_hash = await trio.to_thread.run_sync(model_hash, spec, arrays)
        return arrays if actual_hash == base_hash else None


class _Progress:
    """Postpones the deadline of a download that makes progress, and emits events about it.

    The download's *patience* is the time until its first deadline. Each 1 / ``MAX_EXTENSIONS`` of
    the file earns that time again, but the deadline is never further away than the patience. So a
    member that stops is given up in time, and one that trickles cannot hold this peer for ever.
    """

    def __init__(self, scope: trio.CancelScope, emit: Callable[[PeerEvent], object]) -> None:
        self._scope = scope
        self._emit = emit
        self._started_at = trio.current_time()
        self._next_at = self._started_at + PROGRESS_INTERVAL
        self._patience = self.seconds_left
        self._least_missing = math.inf  # bytes that are received a second time earn nothing

    @property
    def seconds_left(self) -> float:
        """Seconds until the deadline."""
        return self._scope.deadline - trio.current_time()

    def __call__(self, download: CheckpointDownload) -> None:
        now, size, missing = trio.current_time(), download.size, download.missing
        gained = min(download.received, self._least_missing - missing)
        if gained > 0:
            self._least_missing = missing
            earned = self._patience * MAX_EXTENSIONS * gained / size
            self._scope.deadline = min(self._scope.deadline + earned, now + self._patience)
        if now >= self._next_at:
            self._next_at = now + PROGRESS_INTERVAL
            seconds = now - self._started_at
            self._emit(StateProgress(size - missing, size, download.senders, seconds))

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Do not count the time of the block, for which no other member is responsible."""
        left, self._scope.deadline = self.seconds_left, math.inf
        try:
            yield
        finally:
            self._scope.deadline = trio.current_time() + left


def _hash_of(part: ReceivedRange, file: memoryview) -> bytes:
    return block_hashes(file[part.start : part.stop], part.stop - part.start)

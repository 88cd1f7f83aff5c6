"""Asks members which round they are in, and fetches a round's start weights from them.

It takes the shortest way: patches, if they lead there from weights that this peer has or has begun
to download, and otherwise the missing pieces of the checkpoint. Weights are used only if their hash
is right.
"""

import math
import random
from bisect import bisect_right
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from pathlib import Path

import trio

from p2pfl_torrent.core.errors import DiskFullError, RemoteProtocolError
from p2pfl_torrent.core.lifecycle.model_votes import (
    ASK_PATIENCE,
    FINAL_PATIENCE,
    MAX_ASKED,
    MAX_EXTENSIONS,
)
from p2pfl_torrent.core.model.chunking import Layout, checkpoint_layout, decode_plain_chunk
from p2pfl_torrent.core.model.server_optimizers import SliceWriter
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, array_bytes, model_hash
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.patches import Patch
from p2pfl_torrent.core.user_events import PeerEvent, StorageChanged
from p2pfl_torrent.drivers.interfaces import ByteStream, EdgeClosedError
from p2pfl_torrent.learning.subnormals import call_with_subnormals
from p2pfl_torrent.peer.weights.download_progress import Progress
from p2pfl_torrent.peer.weights.file_fetcher import FileFetcher
from p2pfl_torrent.peer.weights.piece_download import OpenStream, Peers, WantedFile
from p2pfl_torrent.peer.weights.shared_files import SharedFiles
from p2pfl_torrent.protocols import piece_protocol, state_protocol
from p2pfl_torrent.protocols.state_protocol import State, request_state
from p2pfl_torrent.store import StoreError
from p2pfl_torrent.store import partial_download as downloads
from p2pfl_torrent.store.checkpoints import CheckpointWriter, checkpoint_files, read_checkpoint
from p2pfl_torrent.system.files import open_file, remove

RETRY_DELAY = 5.0  # seconds before a download is tried again
CHAIN_PATIENCE = 30.0  # seconds for which a chain of patches may stall; longer for a large model
MIN_CHAIN_RATE = 16 << 10  # bytes per second that are enough for a chain, whatever the model's size


Weights = dict[str, Array]


@dataclass(frozen=True, slots=True)
class Patching:
    """What a peer needs in order to catch up by patches.

    Attributes:
        own: returns the checkpoints of this peer's last rounds by their hashes, the latest first.
        apply: as ``apply_patch``, with the swarm's plan.
    """

    own: Callable[[], Mapping[bytes, Path]]
    apply: Callable[[memoryview, Arrays, SliceWriter], None]


class StateFetcher:
    """Asks members which round they are in, and fetches weights from them.

    Args:
        spec: of the tensors in a checkpoint.
        swarm: the swarm's id.
        directory: of this peer's checkpoints, which also gets the downloads.
        shared: passes downloaded pieces on.
        emit: called with events for the user.
        helpers: the peers that may be downloading the same weights.
        patching: None if the swarm's rounds have no patches.
    """

    def __init__(
        self,
        spec: ModelSpec,
        swarm: bytes,
        directory: Path,
        open_stream: OpenStream,
        shared: SharedFiles,
        rng: random.Random,
        emit: Callable[[PeerEvent], object] = lambda event: None,
        helpers: Peers = tuple,
        patching: Patching | None = None,
    ) -> None:
        self._layout = checkpoint_layout(spec)
        self._size = self._layout.plain_size(0)
        self._swarm = swarm
        self._directory = directory
        self._open = open_stream
        self._shared = shared
        self._rng = rng
        self._emit = emit
        self._helpers = helpers
        self._patching = patching
        self._files = FileFetcher(swarm, directory, open_stream, shared, emit)
        self._last_progress: Progress | None = None

    async def ask_claims(
        self, members: Sequence[PeerId], timeout: float = ASK_PATIENCE
    ) -> dict[PeerId, State]:
        """Ask a random sample of members for their round, and return the answers.

        Args:
            timeout: seconds for each answer. Members that do not answer in time are left out.
        """
        return await self._ask(members, lambda stream: request_state(stream, self._swarm), timeout)

    async def _ask[T](
        self,
        members: Sequence[PeerId],
        request: Callable[[ByteStream], Awaitable[T | None]],
        timeout: float,
        protocol: str = state_protocol.PROTOCOL_ID,
    ) -> dict[PeerId, T]:
        answers: dict[PeerId, T] = {}

        async def ask(peer: PeerId) -> None:
            with trio.move_on_after(timeout):
                try:
                    stream = await self._open(peer, protocol)
                    try:
                        answer = await request(stream)
                    finally:
                        await stream.reset()
                except EdgeClosedError, RemoteProtocolError:
                    return  # left out, like members that do not answer
                if answer is not None:
                    answers[peer] = answer

        async with trio.open_nursery() as nursery:
            for peer in self._rng.sample(members, min(MAX_ASKED, len(members))):
                nursery.start_soon(ask, peer)
        return answers

    # --- checkpoints -------------------------------------------------------------------------

    async def fetch_from_all(
        self,
        members: Peers,
        base_hash: bytes,
        deadline: float,
        similar: Arrays | None = None,
        *,
        is_kept: bool = True,
        is_final: bool = False,
    ) -> Weights | None:
        """Fetch the weights with this hash from several members at once; faster ones send more.

        The next call continues a download that is interrupted, also by a kill. Call
        ``delete_downloads`` when the weights are stored.

        Args:
            members: those that have the weights.
            deadline: trio's time at which to give up. Progress postpones it; see `Progress`.
            similar: weights that may have some of the pieces, beside this peer's checkpoints.
            is_kept: False for weights that only a merge needs. Their download can run beside
                another, so it leaves no file, uses no patches, and does not wait for a full disk.
            is_final: True for the result of the run. No round waits for it, and no later download
                can replace it, so this one suits the slowest link rather than the fastest.

        Returns:
            The weights as views of a mapped file; None if no member has them, or they did not
            arrive in time.

        Raises:
            StoreError: the disk fails.
        """
        patience = max(deadline - trio.current_time(), FINAL_PATIENCE if is_final else -math.inf)
        stored = downloads.downloaded_weights(self._directory).get(base_hash)
        weights = await self._load(stored, base_hash)
        if weights is None and is_kept:
            weights = await self.fetch_by_patches(
                members, base_hash, patience, similar, is_final=is_final
            )
        progress = self._begin_download(patience, is_final=is_final)
        deadline = trio.current_time() + patience
        with progress.scope:
            while weights is None:
                weights = await self._fetch_checkpoint(
                    members, base_hash, progress, similar, is_kept=is_kept
                )
                if weights is None:
                    if trio.current_time() < deadline or not self._files.honest(members()):
                        break  # the caller may ask for other weights or members
                    await trio.sleep(RETRY_DELAY)
        return weights

    def _begin_download(self, patience: float, *, is_final: bool) -> Progress:
        is_link_slow = self._last_progress is not None and self._last_progress.max_senders == 1
        self._last_progress = Progress(
            patience, self._size, self._emit, begins_with_one=is_final or is_link_slow
        )
        return self._last_progress

    def delete_downloads(self) -> None:
        """Free the space of finished and unfinished downloads."""
        with suppress(OSError):
            downloads.delete_downloads(self._directory)
        self._shared.trim()

    async def _fetch_checkpoint(
        self,
        members: Peers,
        base_hash: bytes,
        progress: Progress,
        similar: Arrays | None,
        *,
        is_kept: bool = True,
    ) -> Weights | None:
        with self._similar_files(similar) as files:
            wanted = WantedFile(base_hash, self._size, members, self._helpers, files)
            fetch = partial(self._files.fetch, wanted, partial(self._decode, base_hash), progress)
            if not is_kept:
                return await fetch(is_kept=False)
            weights = await self._when_disk_has_room(fetch, progress)
        if weights is not None:
            path = downloads.download_path(self._directory)
            downloads.finish_download(self._directory, path, base_hash)
        return weights

    @contextmanager
    def _similar_files(self, weights: Arrays | None) -> Iterator[list[downloads.ReadAt]]:
        """Open what may have pieces of a checkpoint: the latest stored weights, and these."""
        latest = sorted(checkpoint_files(self._directory.parent).items())[-1:]
        with ExitStack() as stack:
            files = []
            for _, path in (*downloads.downloaded_weights(self._directory).items(), *latest):
                with suppress(OSError):
                    files.append(downloads.reader_of(stack.enter_context(open_file(path))))
            yield files if weights is None else [*files, _as_checkpoint(self._layout, weights)]

    async def _when_disk_has_room(
        self, fetch: Callable[[], Awaitable[Weights | None]], progress: Progress
    ) -> Weights | None:
        """Repeat a download while the disk is full."""
        was_full = False
        while True:
            try:
                weights = await fetch()
            except DiskFullError as error:
                if not was_full:
                    self._emit(StorageChanged("full", str(error)))
                was_full = True
                with progress.paused():
                    await trio.sleep(RETRY_DELAY)
            else:
                if was_full:
                    self._emit(StorageChanged("usable"))
                return weights

    async def _load(self, path: Path | None, base_hash: bytes) -> Weights | None:
        """Return stored weights; None if they are missing or damaged."""
        if path is not None:
            with suppress(StoreError):
                spec = self._layout.spec
                return await trio.to_thread.run_sync(read_checkpoint, path, spec, base_hash)
        return None

    async def _decode(self, base_hash: bytes, file: memoryview) -> dict[str, Array] | None:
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

    # --- patches -----------------------------------------------------------------------------

    async def fetch_by_patches(
        self,
        members: Peers,
        base_hash: bytes,
        patience: float,
        similar: Arrays | None = None,
        *,
        is_final: bool = False,
    ) -> Weights | None:
        """As ``fetch_from_all``, but only by patches, and only if that takes fewer bytes.

        Args:
            patience: the most seconds until the first deadline of each chain.
        """
        if self._patching is None:
            return None
        stored = {**downloads.downloaded_weights(self._directory), **self._patching.own()}
        missing = dict.fromkeys(stored, 0)  # bytes of each possible start
        if (begun := downloads.unfinished_download(self._directory, self._size)) is not None:
            missing.setdefault(*begun)
        direct = missing.pop(base_hash, self._size)
        # A single member can invent a chain, which must not delay the checkpoint for long.
        least = FINAL_PATIENCE if is_final else CHAIN_PATIENCE
        patience = min(patience, max(least, self._size / MAX_EXTENSIONS / MIN_CHAIN_RATE))
        for start, lacking in missing.items():
            progress = self._begin_download(patience, is_final=is_final)
            with progress.scope:
                chain, holders = await self._ask_chain(members, start, base_hash, direct - lacking)
                if not chain:
                    continue
                if start in stored:
                    with progress.paused():
                        weights = await self._load(stored[start], start)
                else:
                    weights = await self._fetch_checkpoint(holders.copy, start, progress, similar)
                for patch in chain:
                    if weights is not None:
                        weights = await self._fetch_patch(holders.copy, patch, weights, progress)
                if weights is not None:
                    return weights
        return None

    async def _ask_chain(
        self, members: Peers, start: bytes, result: bytes, max_bytes: int
    ) -> tuple[Sequence[Patch], list[PeerId]]:
        """Return the most common chain of patches below a size, and the members that have it."""
        request = partial(
            piece_protocol.request_chain, swarm=self._swarm, start=start, result=result
        )
        asked = self._files.honest(members())
        if len(asked) >= MAX_ASKED // 2:  # a sample, which may lack the members that keep patches
            asked = [*sorted(self._files.last_senders)[: MAX_ASKED // 2], *asked]
        asked = list(dict.fromkeys(asked))[:MAX_ASKED]
        answers = await self._ask(asked, request, ASK_PATIENCE, piece_protocol.PROTOCOL_ID)
        for chain, _ in Counter(answers.values()).most_common():
            if sum(patch.size for patch in chain) < max_bytes:
                return chain, [peer for peer, theirs in answers.items() if theirs == chain]
        return (), []

    async def _fetch_patch(
        self, holders: Peers, patch: Patch, start: Arrays, progress: Progress
    ) -> Weights | None:
        """Download and apply a patch, and keep the result in place of earlier downloads."""
        draft = self._directory / "patched.tmp"

        def apply(file: memoryview) -> Weights | None:
            assert self._patching is not None
            with suppress(RemoteProtocolError), open_file(draft, "w+") as out:
                writer = CheckpointWriter(self._layout, out)
                self._patching.apply(file, start, writer.write_slice)
                if writer.model_hash() == patch.result:
                    return read_checkpoint(draft, self._layout.spec, None)
            return None

        async def check(file: memoryview) -> Weights | None:
            return await trio.to_thread.run_sync(call_with_subnormals, partial(apply, file))

        wanted = WantedFile(patch.file_id, patch.size, holders, self._helpers, is_patch=True)
        fetch = partial(self._files.fetch, wanted, check, progress)
        try:
            if (weights := await self._when_disk_has_room(fetch, progress)) is not None:
                downloads.finish_download(self._directory, draft, patch.result, is_patch=True)
        finally:
            with suppress(OSError):
                remove(draft)
        return weights


def _as_checkpoint(layout: Layout, weights: Arrays) -> downloads.ReadAt:
    """Return a function that reads the checkpoint which these weights would have."""
    header, slices = layout.plain_header(0)
    names = (layout.spec.tensors[part.tensor].name for part in slices)
    parts = [header, *(array_bytes(weights[name]) for name in names)]
    offsets = list(accumulate(map(len, parts[:-1]), initial=0))

    def read(offset: int, size: int) -> bytes:
        touched = range(bisect_right(offsets, offset) - 1, bisect_right(offsets, offset + size))
        return b"".join(
            parts[k][max(0, offset - offsets[k]) : offset + size - offsets[k]] for k in touched
        )

    return read

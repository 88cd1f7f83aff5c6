"""This peer's own update: ranked, cut into chunk files, signed and stored, before anybody hears."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial

import numpy as np
import trio

from p2pfl_torrent.core.errors import CompressionError, P2PFLError
from p2pfl_torrent.core.model.chunk_files import UnsentWriter, decode_chunk_file, encode_chunk_file
from p2pfl_torrent.core.model.chunk_values import all_finite, has_diverged
from p2pfl_torrent.core.model.chunking import Layout, slice_of
from p2pfl_torrent.core.model.tensors import NUMPY_DTYPES, Array, Arrays
from p2pfl_torrent.core.peers import PeerId, Sign
from p2pfl_torrent.core.secure_sums.secure_rounds import MaskedFiles
from p2pfl_torrent.core.transfer.manifest import Manifest, hash_blocks, make_manifest
from p2pfl_torrent.core.transfer.update_registry import UpdateRegistry
from p2pfl_torrent.exchange.disk_writer import DiskWriter
from p2pfl_torrent.peer.base_models import BaseModels, Residuals
from p2pfl_torrent.peer.control_variate_store import ControlVariateStore
from p2pfl_torrent.peer.importance_scorer import ImportanceScorer, LastDelivered
from p2pfl_torrent.store import Checkpoints, Store

# Bytes of an update between two pauses for other tasks: some milliseconds. On a peer that is busy
# receiving, each pause is long, and all members wait for this update.
WRITTEN_AT_A_TIME = 4 << 20

_Encoded = Callable[[int, UnsentWriter | None], list[bytes | memoryview]]
"""Makes one chunk's file in parts, given the chunk's index and a taker of what is left out."""


class UpdateError(P2PFLError):
    """The update handed to ``exchange`` cannot be shared; the model is left as it was."""


class UpdatePublisher:
    """Makes an update of trained weights that others may ask for.

    Args:
        swarm: the swarm's id.
        scorer: ranks the chunks.
        residuals: keeps what the codec leaves out, where it does; None otherwise.
        controls: keeps this peer's control variates, where the aggregator has some.
    """

    def __init__(
        self,
        *,
        local: PeerId,
        sign: Sign,
        swarm: bytes,
        layout: Layout,
        store: Store,
        checkpoints: Checkpoints,
        disk_writer: DiskWriter,
        registry: UpdateRegistry,
        bases: BaseModels,
        scorer: ImportanceScorer,
        residuals: Residuals | None,
        controls: ControlVariateStore | None,
    ) -> None:
        self._local = local
        self._sign = sign
        self._swarm = swarm
        self._layout = layout
        self._store = store
        self._checkpoints = checkpoints
        self._disk_writer = disk_writer
        self._registry = registry
        self._bases = bases
        self._scorer = scorer
        self._residuals = residuals
        self._controls = controls

    def refuse_diverged(self, round: int, arrays: Arrays) -> None:
        """Refuse to share what every other peer would refuse to average.

        Raises:
            UpdateError: a tensor holds NaN or infinity that it did not start the round with.
        """
        for tensor in self._layout.spec.tensors:
            array = arrays[tensor.name]
            if not tensor.is_float or all_finite(tensor.dtype, array):
                continue
            if has_diverged(tensor.dtype, array, self._checkpoints.load(round - 1)[tensor.name]):
                raise UpdateError(
                    f"Tensor {tensor.name!r} holds NaN or infinity: training has diverged, so this "
                    "update was not shared; lower the learning rate or restore an earlier "
                    "checkpoint."
                )

    async def publish(
        self,
        round: int,
        base_hash: bytes,
        arrays: Arrays,
        num_samples: int,
        ranks: Sequence[int] | None = None,
    ) -> Manifest:
        """Sign the update's manifest and store its chunks.

        Args:
            ranks: of the chunks, by importance; None to let the scorer rank them.

        Plain chunks come from the arrays themselves. Compressed ones are encoded twice, for the
        hashes and for the store: the manifest must be stored first, and the update's second form
        is never in memory as a whole.

        Raises:
            UpdateError: the codec cannot take it.
            ConfigError: importance needs gradients, and none were seen.
        """
        layout = self._layout
        base = self._checkpoints.load(round - 1) if layout.compression.needs_base else None
        unsent = self._residuals.load_before(round) if self._residuals is not None else None

        def encoded(index: int, keep: UnsentWriter | None) -> list[bytes | memoryview]:
            return list(encode_chunk_file(layout, index, arrays, base, unsent, keep))

        if ranks is None:
            last, start = (
                await self._last_delivered(round),
                partial(self._checkpoints.load, round - 1),
            )
            ranks = await trio.to_thread.run_sync(self._scorer.ranks, round, arrays, last, start)
        manifest = await self._sign_chunks(round, base_hash, encoded, num_samples, ranks)
        if self._controls is not None:
            await self._disk_writer.run_in_thread(self._controls.save, round, arrays)
        await self._disk_writer.retry(partial(self._store_chunks, manifest, encoded))
        return manifest

    async def publish_masked(self, round: int, base_hash: bytes, files: MaskedFiles) -> Manifest:
        """Sign and store an update whose chunks are masked for secure sums."""

        def encoded(index: int, keep: UnsentWriter | None) -> list[bytes | memoryview]:
            return files[index]

        manifest = await self._sign_chunks(round, base_hash, encoded, 1, range(len(files)))
        await self._disk_writer.retry(partial(self._store_chunks, manifest, encoded))
        return manifest

    async def _sign_chunks(
        self,
        round: int,
        base_hash: bytes,
        encoded: _Encoded,
        num_samples: int,
        ranks: Sequence[int],
    ) -> Manifest:
        try:
            sizes, hashes = await self._disk_writer.run_in_thread(self._described, round, encoded)
        except CompressionError as error:
            raise UpdateError(f"{error} This update was not shared.") from error
        return make_manifest(
            layout=self._layout,
            swarm=self._swarm,
            round=round,
            owner=self._local,
            base_hash=base_hash,
            num_samples=num_samples,
            sizes=sizes,
            ranks=ranks,
            blocks=hashes,
            sign=self._sign,
        )

    def _described(self, round: int, encoded: _Encoded) -> tuple[list[int], list[bytes]]:
        """Sizes and block hashes of the update's chunk files; what a codec leaves out is kept."""
        with ExitStack() as stack:
            keep = None
            if self._residuals is not None:
                keep = stack.enter_context(self._residuals.draft(round))
            sizes, hashes = [], []
            for index in range(len(self._layout.chunks)):
                parts = encoded(index, keep)
                sizes.append(sum(map(len, parts)))
                hashes.append(hash_blocks(parts, self._layout.block_size))
        return sizes, hashes

    async def _store_chunks(self, manifest: Manifest, encoded: _Encoded) -> None:
        """Store an update of our own, manifest first; nothing of it stays if that fails."""
        self._store.put_manifest(manifest)
        since_pause = 0
        try:
            for index in range(len(self._layout.chunks)):
                offset = 0
                if self._layout.compression.is_plain:  # views: a thread would cost more
                    parts = encoded(index, None)
                else:
                    parts = await trio.to_thread.run_sync(encoded, index, None)
                for part in parts:
                    for begin in range(0, len(part), WRITTEN_AT_A_TIME):
                        piece = part[begin : begin + WRITTEN_AT_A_TIME]
                        self._store.write(manifest.update, index, offset + begin, piece)
                        since_pause += len(piece)
                        if since_pause >= WRITTEN_AT_A_TIME:
                            since_pause = 0
                            await trio.lowlevel.checkpoint()
                    offset += len(part)
                self._store.complete_chunk(manifest.update, index, self._local)
            self._store.flush()
            await trio.to_thread.run_sync(self._store.publish, manifest)
        except BaseException:
            self._store.forget([manifest.update])  # nobody knows of it, and there may be another
            raise

    def load_update(self, round: int) -> dict[str, Array] | None:
        """Load this peer's uncompressed update of a round; None if it is not stored any more."""
        layout, known = self._layout, self._registry.find(self._local, round)
        if known is None or not known.held.complete:
            return None
        arrays = {
            tensor.name: np.empty(tensor.shape, NUMPY_DTYPES[tensor.dtype])
            for tensor in layout.spec.tensors
        }
        for chunk in layout.chunks:
            data = self._store.chunk(known.manifest.update, chunk.index)
            values = decode_chunk_file(layout, chunk.index, data, None)
            for part, value in zip(chunk.slices, values, strict=True):
                slice_of(arrays[layout.spec.tensors[part.tensor].name], part)[...] = value
        return arrays

    async def _last_delivered(self, round: int) -> LastDelivered:
        """Our update of the round before, or the round's start weights where there is none."""
        layout = self._layout
        known = self._registry.find(self._local, round - 1)
        if known is not None and known.held.complete:
            update, needed = known.manifest.update, layout.compression.needs_base
            base = (await self._bases.load([known.manifest]))[update] if needed else None
            if base is not None or not needed:
                return lambda chunk: decode_chunk_file(
                    layout, chunk, self._store.chunk(update, chunk), base
                )
        start = self._checkpoints.load(round - 1)
        tensors = layout.spec.tensors
        return lambda chunk: [
            slice_of(start[tensors[part.tensor].name], part) for part in layout.chunks[chunk].slices
        ]

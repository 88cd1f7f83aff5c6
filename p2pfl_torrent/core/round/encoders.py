"""The stage encode: turns the weights to share into the files of an update.

There is one encoder for each kind of file.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from statistics import median_low
from typing import NamedTuple

import numpy as np

from p2pfl_torrent.core.errors import UpdateError
from p2pfl_torrent.core.exchange.route import OfferedFiles
from p2pfl_torrent.core.model.chunk_files import decode_chunk_file, encode_chunk_file
from p2pfl_torrent.core.model.chunking import (
    TensorSlice,
    encode_plain_chunk_parts,
    write_tensors,
)
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.importance import squared_changes
from p2pfl_torrent.core.model.layered_files import LayeredFiles
from p2pfl_torrent.core.model.slice_files import UnsentWriter, base_slices
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, TensorSpec
from p2pfl_torrent.core.model.tiles import change_spec
from p2pfl_torrent.core.round.context import Context, FileParts, MeasureChanges
from p2pfl_torrent.core.transfer.manifest import NO_NEEDS, OwnerNeeds

MakeFile = Callable[[int], FileParts]
"""Returns a file of an update, given its index. It may take long."""

JUMP = 5.0  # times the usual change; from there on, layers would lose more than a usual change has
RECENT_ROUNDS = 5
_RECENT = ModelSpec((TensorSpec("norms", "F64", (RECENT_ROUNDS,)),))


class Draft(NamedTuple):
    """An update before it is encoded.

    Attributes:
        arrays: the weights to share.
        start: the weights at the start of the round.
        changes: since that start. They are measured only once, for both jumps and ranks.
        choose_offer: returns which layers and files to make, given whether the change is a jump.
    """

    round: int
    arrays: Arrays
    start: Arrays
    changes: MeasureChanges
    num_samples: int
    choose_offer: Callable[[bool], OfferedFiles]


class Files(NamedTuple):
    """The files of an update. Each is made once for its hashes, and again for the disk."""

    make: MakeFile
    needs: OwnerNeeds = NO_NEEDS


class Encoder(ABC):
    """Makes the files of this peer's updates."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._layout = context.plan.layout
        self._storage = context.storage

    @abstractmethod
    async def encode(self, draft: Draft) -> Files | None:
        """Return the files of an update; None if it cannot be shared in this round.

        Raises:
            UpdateError, CompressionError: the files cannot hold its values.
        """

    @contextmanager
    def first_pass(self, draft: Draft, files: Files) -> Iterator[MakeFile]:
        """Yield the function that makes the files for their hashes. It may write to the disk."""
        yield files.make

    async def undelivered_changes(self, draft: Draft) -> MeasureChanges:
        """Return the changes since the others last had this peer's values, to rank chunks by.

        These are its update of the round before, if that is here with a single file of each chunk.
        """
        layout = self._layout
        storage = self._storage
        known = self._context.registry.find(self._context.local, draft.round - 1)
        if known is None or not known.held.complete:
            return draft.changes
        if layout.num_layers or known.manifest.header.is_change:
            return draft.changes
        update = known.manifest.update
        base = None
        if layout.compression.needs_base:
            base = await storage.base(known.manifest)
            if base is None:
                return draft.changes

        def delivered(chunk: int) -> list[Array]:
            return decode_chunk_file(layout, chunk, storage.read(update, chunk), base)

        return partial(squared_changes, layout, draft.arrays, delivered, storage.map_chunks)


class SliceEncoder(Encoder):
    """Makes one file of each chunk, with the swarm's codec."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._unsent = Unsent(context) if self._layout.compression.keeps_unsent else None
        self._left_out: Arrays | None = None  # by the updates before the current one

    async def encode(self, draft: Draft) -> Files:
        self._left_out = None if self._unsent is None else self._unsent.load_before(draft.round)
        return Files(partial(self._make_file, draft, None))

    @contextmanager
    def first_pass(self, draft: Draft, files: Files) -> Iterator[MakeFile]:
        """Also store what the codec leaves out."""
        if self._unsent is None:
            yield files.make
            return
        with self._unsent.draft(draft.round) as keep:
            yield partial(self._make_file, draft, keep)

    def _make_file(self, draft: Draft, keep: UnsentWriter | None, index: int) -> FileParts:
        arguments = draft.arrays, draft.start, self._left_out, keep
        return list(encode_chunk_file(self._layout, index, *arguments))


class MaskEncoder(Encoder):
    """Makes one file of each chunk, masked for secure sums."""

    async def encode(self, draft: Draft) -> Files | None:
        sums, is_change = self._context.sums, self._context.plan.terms.privacy is not None
        assert sums is not None
        start = None if is_change else draft.start
        if start is not None:
            find = partial(sums.fixed_point.unfit_buffer, draft.arrays, start)
            if (unfit := await self._storage.compute(find)) is not None:
                raise UpdateError(
                    f"{unfit}, which a secure sum cannot carry, so this update was not shared: "
                    "list it in chunk.exclude at every peer."
                )
        files = await sums.mask(draft.arrays, start, draft.num_samples)
        return None if files is None else Files(files.__getitem__)


class Unsent:
    """The change of each parameter that the codec has left out, by round."""

    def __init__(self, context: Context) -> None:
        spec = context.plan.layout.spec
        trained = [k for k, tensor in enumerate(spec.tensors) if spec.is_trained(tensor)]
        self._positions = {index: position for position, index in enumerate(trained)}
        self._kept = context.storage.kept("unsent", change_spec(spec))

    def load_before(self, round: int) -> Arrays | None:
        """Return what the updates before ``round`` have left out; None if nothing.

        Values that are not finite are replaced by 0: they would make every later update invalid.
        """
        left_out = self._kept.load_before(round)
        if left_out is None:
            return None
        return {
            name: array if np.isfinite(array).all() else np.where(np.isfinite(array), array, 0)
            for name, array in left_out.items()
        }

    @contextmanager
    def draft(self, round: int) -> Iterator[UnsentWriter]:
        """Yield a function that stores what one slice of this round's update leaves out."""
        with self._kept.draft(round) as write:
            yield lambda part, rows: write(
                TensorSlice(self._positions[part.tensor], part.start, part.stop), rows
            )


class LayerEncoder(Encoder):
    """Makes the layers of each chunk that the route asks for, and its exact file."""

    async def encode(self, draft: Draft) -> Files:
        layout, count = self._layout, len(self._layout.chunks)
        is_jump = await self._storage.write(partial(self._record_change, draft)) > JUMP
        offer = draft.choose_offer(is_jump)
        depths = [depth for depth in offer.depths if depth != EXACT]

        def encode_chunk(chunk: int) -> list[bytes]:
            slices, bases = (
                layout.slices(draft.arrays, chunk),
                base_slices(layout, chunk, draft.start),
            )
            return LayeredFiles(layout, chunk).encode_layers(
                slices, bases, depths[-1], least=depths[0]
            )

        def encode_all() -> list[list[bytes]]:
            return list(self._storage.map_chunks(encode_chunk, range(count)))

        layers = await self._storage.compute(encode_all) if depths else []
        parts = {end: slice(begin, end) for begin, end in pairwise([0, *depths])}

        def make_file(index: int) -> FileParts:
            place, chunk = divmod(index, count)
            if place == layout.num_layers and EXACT in offer.depths:
                return list(encode_plain_chunk_parts(layout, chunk, draft.arrays))
            part = parts.get(place + 1 if layout.num_layers else depths[-1])
            return [] if part is None else list(layers[chunk][part])

        return Files(make_file, offer.needs)

    def _record_change(self, draft: Draft) -> float:
        """Store the norm of a change. Returns its ratio to this peer's recent ones, or else 0.

        The ratio is large if training has a spike, or if the user has loaded other weights.
        """
        weights = len(self._context.plan.model.tensors)  # control variates follow them
        squares = (square for part, square in draft.changes().items() if part.tensor < weights)
        norm = math.sqrt(sum(squares))
        if not norm:
            return 0.0
        kept = self._storage.kept("changes", _RECENT)
        stored = kept.load_before(draft.round)
        norms = np.zeros(RECENT_ROUNDS) if stored is None else np.array(stored["norms"])
        with kept.draft(draft.round) as write:
            write_tensors(_RECENT, {"norms": np.append(norms[1:], norm)}, write)
        recent = [float(each) for each in norms if each > 0]
        return norm / median_low(recent) if recent else 0.0

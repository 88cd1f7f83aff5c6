"""The stage encode: turns the weights to share into the files of an update.

There is one encoder for each kind of file. That for layers is in ``layer_encoder``.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

from p2pfl_torrent.core.errors import UpdateError
from p2pfl_torrent.core.exchange.route import OfferedFiles
from p2pfl_torrent.core.model.chunk_files import decode_chunk_file, encode_chunk_file
from p2pfl_torrent.core.model.importance import squared_changes
from p2pfl_torrent.core.model.sent_changes import Changes
from p2pfl_torrent.core.model.slice_files import UnsentWriter
from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.round.context import Context, FileParts, MeasureChanges
from p2pfl_torrent.core.round.unsent import Unsent
from p2pfl_torrent.core.transfer.manifest import NO_NEEDS, OwnerNeeds

MakeFile = Callable[[int], FileParts]
"""Returns a file of an update, given its index. It may take long."""


class Draft(NamedTuple):
    """An update before it is encoded.

    Attributes:
        arrays: the weights to share.
        start: the weights at the start of the round.
        changes: since that start. They are measured only once, for both jumps and ranks.
        choose_offer: returns which layers and files to make, given whether the change is a jump.
        prefers_change: whether files that would hold the weights should hold their change.
    """

    round: int
    arrays: Arrays
    start: Arrays
    changes: MeasureChanges
    num_samples: int
    choose_offer: Callable[[bool], OfferedFiles]
    prefers_change: bool = False


class Files(NamedTuple):
    """The files of an update. Each is made once for its hashes, and again for the disk."""

    make: MakeFile
    needs: OwnerNeeds = NO_NEEDS
    is_change: bool = False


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
        """Return the changes since the others last had this peer's values, to rank chunks by."""
        return draft.changes

    async def _as_change(self, draft: Draft) -> Draft:
        """Return the draft with its change in place of its weights."""
        spec = self._layout.spec
        copy = partial(self._storage.copy, spec, Changes(spec, draft.arrays, draft.start))
        return draft._replace(arrays=await self._storage.compute(copy))


class SliceEncoder(Encoder):
    """Makes one file of each chunk, with the swarm's codec."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._unsent = Unsent(context, "unsent") if self._layout.compression.keeps_unsent else None
        self._left_out: Arrays | None = None  # by the updates before the current one

    async def encode(self, draft: Draft) -> Files:
        self._left_out = None if self._unsent is None else self._unsent.load_before(draft.round)
        is_change = draft.prefers_change and not self._layout.compression.needs_base
        sent = await self._as_change(draft) if is_change else draft
        return Files(partial(self._make_file, sent, None), is_change=is_change)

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

    async def undelivered_changes(self, draft: Draft) -> MeasureChanges:
        """Return the changes since this peer's update of the round before, if that is here."""
        layout = self._layout
        storage = self._storage
        known = self._context.registry.find(self._context.local, draft.round - 1)
        if known is None or not known.held.complete or known.manifest.header.is_change:
            return draft.changes
        update = known.manifest.update
        base = None
        if layout.compression.needs_base:
            base = (await storage.bases([known.manifest], fetch=False))[update]
            if base is None:
                return draft.changes

        def delivered(chunk: int) -> list[Array]:
            return decode_chunk_file(layout, chunk, storage.read(update, chunk), base)

        return partial(squared_changes, layout, draft.arrays, delivered, storage.map_chunks)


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

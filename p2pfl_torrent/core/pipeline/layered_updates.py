"""The stages encode and carry over for progressive updates.

An owner codes its change plus the *remainder* of its earlier updates. When it learns how deep each
chunk has counted, what it coded minus those layers is the new remainder (error feedback). The
remainder stays out of the model: a peer whose own model has a change would stop sending it, and
what only slow peers know would never be learned.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import numpy as np

from p2pfl_torrent.core.model.chunk_files import (
    UnsentWriter,
    base_slices,
    decode_chunk_file,
    encode_head,
)
from p2pfl_torrent.core.model.chunking import Layout, encode_plain_slices, slice_of
from p2pfl_torrent.core.model.codecs.progressive import EXACT
from p2pfl_torrent.core.model.layered_files import Changes, add_change, encode_changes, find_changes
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.pipeline.context import Context, File, FileParts, join_layers
from p2pfl_torrent.core.pipeline.unsent import Unsent
from p2pfl_torrent.core.rounds.depths import Offer
from p2pfl_torrent.core.transfer.manifest import Manifest

UNCOUNTED_SHARE = 0.5
"""Of a chunk that has not counted at all, the share that stays in the remainder.

A peer that is late again and again trains from the common model each time. It would otherwise send
the sum of many similar changes.
"""


class LayeredUpdates:
    """Codes this peer's updates, and keeps what has not counted of them.

    Where leads decide what counts, all that was coded is stored before the update is published,
    and the remainder when the round is over. If only the first is there, as after a crash, the
    remainder is 0: it is better to lose a change than to count it twice.
    """

    def __init__(self, context: Context) -> None:
        self._layout = context.plan.layout
        self._storage = context.storage
        self._kept = Unsent(context, "remainder")

    def encode(
        self, round: int, arrays: Arrays, start: Arrays, offer: Offer
    ) -> Callable[[int], FileParts]:
        """Code an update, and return a function that makes each of its files. It takes long.

        Raises:
            CompressionError: a change is too large.
        """
        layout, count = self._layout, len(self._layout.chunks)
        remainder, layers = self._remainder_before(round), []
        step = _coded_step(round) if layout.num_layers else _remainder_step(round)
        with self._kept.draft(step) as keep:
            for chunk in range(count):
                slices, bases = layout.slices(arrays, chunk), base_slices(layout, chunk, start)
                changes = find_changes(layout, chunk, slices, bases)
                _add_remainder(changes, _rows_of(layout, chunk, remainder))
                files = encode_changes(changes, offer.layers) if offer.layers else [b""]
                files[0] = encode_head(layout, chunk, slices, bases) + files[0]
                if not layout.num_layers:  # all members fetch all of it
                    files = [b"".join(files)]
                    changes = _rest(layout, chunk, changes, start, offer.depth, files[0])
                _keep(layout, chunk, changes, keep)
                layers.append(files)

        def make_file(index: int) -> FileParts:
            layer, chunk = divmod(index, count)
            if layer == layout.num_layers and offer.has_exact:
                return [_exact_file(layout, chunk, arrays, remainder)]
            return list(layers[chunk][layer : layer + 1])

        return make_file

    def _remainder_before(self, round: int) -> Arrays | None:
        last = self._kept.last_before(_coded_step(round))
        if last is None or last != _remainder_step(last // 2):
            return None
        return self._kept.load_before(_coded_step(round))

    def settle(self, update: Manifest, depths: Mapping[int, int], start: Arrays) -> None:
        """Store the remainder of an update whose layers are files, once. It takes long.

        Args:
            depths: of the chunks that have counted. One that the update lacks counts as exact.
            start: the weights that it was trained from.

        Raises:
            P2PFLError: the disk is full, or a file is damaged.
        """
        layout, round = self._layout, update.round
        depths = {k: d if d in update.offered_depths(k) else EXACT for k, d in depths.items()}
        is_exact = all(depths.get(chunk.index) == EXACT for chunk in layout.chunks)
        if is_exact or self._kept.last_before(_coded_step(round + 1)) != _coded_step(round):
            return
        if (coded := self._kept.load_before(_remainder_step(round))) is None:
            return
        with self._kept.draft(_remainder_step(round)) as keep:
            for chunk in range(len(layout.chunks)):
                depth = depths.get(chunk, 0)
                indices = update.files(chunk, depth) if depth not in (0, EXACT) else ()
                file = join_layers([self._storage.read(update.update, k) for k in indices])
                changes = _rows_of(layout, chunk, coded)
                _keep(layout, chunk, _rest(layout, chunk, changes, start, depth, file), keep)


def _coded_step(round: int) -> int:
    """Return the number under which all that a round's update has coded is stored."""
    return 2 * round


def _remainder_step(round: int) -> int:
    """Return the number under which the remainder after a round is stored."""
    return 2 * round + 1


def _positions(layout: Layout, chunk: int) -> list[int]:
    """Return the positions of a chunk's slices of parameters."""
    spec, parts = layout.spec, layout.chunks[chunk].slices
    return [k for k, part in enumerate(parts) if spec.is_trained(spec.tensors[part.tensor])]


def _rows_of(layout: Layout, chunk: int, kept: Arrays | None) -> Changes:
    """Return the kept changes of a chunk."""
    found: Changes = {}
    if kept is None:
        return found
    for position in _positions(layout, chunk):
        part = layout.chunks[chunk].slices[position]
        rows = slice_of(kept[layout.spec.tensors[part.tensor].name], part)
        found[position] = np.asarray(rows) if rows.any() else None
    return found


def _add_remainder(changes: Changes, remainder: Changes) -> None:
    for position, rest in remainder.items():
        if rest is not None:
            change = changes[position]
            changes[position] = rest if change is None else change + rest


def _rest(
    layout: Layout, chunk: int, coded: Changes, start: Arrays, depth: int, file: File
) -> Changes:
    """Return what readers do not get of coded changes, also because their dtype rounds it away."""
    if depth == EXACT:
        return {}
    if not depth:
        return {k: change * UNCOUNTED_SHARE for k, change in coded.items() if change is not None}
    bases = base_slices(layout, chunk, start)
    counted = find_changes(layout, chunk, decode_chunk_file(layout, chunk, file, start), bases)
    return {
        position: change if (part := counted.get(position)) is None else change - part
        for position, change in coded.items()
        if change is not None
    }


def _keep(layout: Layout, chunk: int, changes: Changes, keep: UnsentWriter) -> None:
    for position in _positions(layout, chunk):
        part, rows = layout.chunks[chunk].slices[position], changes.get(position)
        is_double = layout.spec.tensors[part.tensor].dtype == "F64"
        zeros = np.zeros(layout.slice_shape(part), np.float64 if is_double else np.float32)
        keep(part, zeros if rows is None else np.asarray(rows))


def _exact_file(layout: Layout, chunk: int, arrays: Arrays, remainder: Arrays | None) -> bytes:
    """Return the file with the trained values plus the remainder."""
    slices, forms = layout.slices(arrays, chunk), layout.chunk_format(chunk).slices
    for position, rest in _rows_of(layout, chunk, remainder).items():
        if rest is not None:
            slices[position] = add_change(forms[position], slices[position], rest)
    return encode_plain_slices(layout, chunk, slices)

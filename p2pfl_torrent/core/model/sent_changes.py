"""Updates that hold their owner's change in place of its weights, in the swarm's usual files.

A peer whose last average lacked what the others had has older weights than they do. An average with
those weights would undo a part of the others' training, so the peer sends only what it has learned.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, Role, TensorSpec
from p2pfl_torrent.core.model.tiles import map_tiles


def _is_sent_as_change(spec: ModelSpec, tensor: TensorSpec) -> bool:
    return spec.role(tensor) is Role.TRAINED and tensor.name not in spec.controls


class Changes(Mapping[str, Array]):
    """The values that such an update holds. Each tensor is computed when it is read.

    NaN and infinity at the start, as in a mask, have the change 0.
    """

    def __init__(self, spec: ModelSpec, weights: Arrays, start: Arrays) -> None:
        self._spec = spec
        self._tensors = {tensor.name: tensor for tensor in spec.tensors}
        self._weights = weights
        self._start = start

    def __getitem__(self, name: str) -> Array:
        tensor = self._tensors[name]
        if not _is_sent_as_change(self._spec, tensor):
            return self._weights[name]
        arrays = self._weights[name], self._start[name]
        return map_tiles(tensor.dtype, lambda w, s: np.where(np.isfinite(s), w - s, 0.0), *arrays)

    def __iter__(self) -> Iterator[str]:
        return iter(self._tensors)

    def __len__(self) -> int:
        return len(self._tensors)


def add_start(layout: Layout, index: int, slices: Sequence[Array], start: Arrays) -> list[Array]:
    """Return the values with which a decoded chunk of such an update counts."""
    values = list(slices)
    for position, part in enumerate(layout.chunks[index].slices):
        tensor = layout.spec.tensors[part.tensor]
        if _is_sent_as_change(layout.spec, tensor):
            rows = layout.rows(start, part)
            values[position] = map_tiles(tensor.dtype, np.add, rows, slices[position])
    return values

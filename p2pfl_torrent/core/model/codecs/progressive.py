"""The codec ``progressive``, and its depths.

``layers`` codes changes so that any first layers are a good update, ``layered_files`` puts the
layers into files, and ``layered_mean`` averages them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise

import numpy as np

from p2pfl_torrent.core.model import first_layers
from p2pfl_torrent.core.model.codecs.codec import Codec, CodecSettings, Field, SliceFormat, Wide
from p2pfl_torrent.core.model.tensors import Array

EXACT = 255
"""The depth of a file with the values themselves. Any other depth is a number of layers."""

USUAL_DEPTH = 7  # a tenth of the bytes, with which a model learns as fast as with all
MIN_AVERAGE_DEPTH = 5  # 4 %; with fewer layers, an average loses most of the round's work

NOMINAL_SHARES = first_layers.SHARES
"""For each depth, the share of the bytes by which settings choose it, and by which models are cut.

It is a little less than ``layers.SHARES``. It must not change, or stored swarms would get other
chunks and depths.
"""


class Progressive(Codec):
    """Codes all parameters of a chunk as one vector, so a slice has no fields of its own."""

    name = "progressive"
    needs_base = True
    keeps_rounding = True
    is_layered = True
    largest_error = 1.0
    reads = ("chunk.progressive_share",)

    def label(self, settings: CodecSettings) -> str:
        share = float(settings.progressive_share)
        return f"progressive:{share!r}" if share else self.name

    def fields(
        self, settings: CodecSettings, dtype: str, shape: tuple[int, ...]
    ) -> tuple[Field, ...]:
        return ()

    def encode(self, form: SliceFormat, values: Wide, base: Array | None) -> list[Array] | None:
        return []

    def decode(self, form: SliceFormat, arrays: Sequence[Array]) -> Wide:
        return np.zeros(form.shape, np.float32)


def depth_for(share: float) -> int:
    """Return the depth whose nominal bytes are closest to a share, by their ratio."""
    if share >= 1:
        return EXACT
    return 1 + sum(share * share > low * high for low, high in pairwise(NOMINAL_SHARES[1:]))


def shallowest_depth(depths: Iterable[int]) -> int:
    """Return the least of some depths, but at least that which any average has."""
    return max(MIN_AVERAGE_DEPTH, min(depths, default=EXACT))

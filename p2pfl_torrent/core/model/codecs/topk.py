"""The codec ``topk``: the largest changes, with their positions (Aji & Heafield 2017)."""

import math
from collections.abc import Sequence
from typing import cast

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.model.codecs.codec import (
    CodecSettings,
    Field,
    SliceCodec,
    SliceFormat,
    Wide,
    avoid_overflow,
    narrow,
    widen,
)
from p2pfl_torrent.core.model.tensors import NUMPY_DTYPES, Array


class TopK(SliceCodec):
    """Stores a share of a slice's changes, ordered by position."""

    name = "topk"
    needs_base = True
    keeps_unsent = True
    reads = ("chunk.topk_share",)
    for_averages = "int8"  # nobody keeps what an average leaves out, so it must leave out little

    def label(self, settings: CodecSettings) -> str:
        return f"topk:{float(settings.topk_share)!r}"

    def fields(
        self, settings: CodecSettings, dtype: str, shape: tuple[int, ...]
    ) -> tuple[Field, ...]:
        size = math.prod(shape)
        num_sent = min(size, math.ceil(settings.topk_share * size))
        index = "I32" if size <= 1 << 31 else "I64"
        return Field(":index", index, (num_sent,)), Field(":value", dtype, (num_sent,))

    def encode(self, form: SliceFormat, values: Wide, base: Array | None) -> list[Array] | None:
        assert base is not None
        flat = values.reshape(-1)
        index_field, value_field = form.fields
        chosen = _largest(np.abs(flat), index_field.shape[0])
        if chosen is None:
            return None
        sent = narrow(value_field.dtype, flat[chosen])
        if not np.isfinite(widen(value_field.dtype, sent)).all():
            return None
        sent = avoid_overflow(form, sent, base.reshape(-1)[chosen])
        return [chosen.astype(NUMPY_DTYPES[index_field.dtype]), sent]

    def decode(self, form: SliceFormat, arrays: Sequence[Array]) -> Wide:
        index, values = cast("npt.NDArray[np.signedinteger]", arrays[0]), arrays[1]
        size = math.prod(form.shape)
        if index[0] < 0 or index[-1] >= size or not (index[1:] > index[:-1]).all():
            raise RemoteProtocolError("indices that are out of range, repeated or not in order")
        wide: Wide = np.zeros(size, np.float64 if form.dtype == "F64" else np.float32)
        wide[index] = widen(form.dtype, values)
        return cast("Wide", wide.reshape(form.shape))


def _largest(sizes: Wide, count: int) -> npt.NDArray[np.intp] | None:
    """Return the positions of the largest values in order; None if a value is NaN.

    Of equal values the first are taken. Those that ``argpartition`` takes depend on the processor.
    """
    largest = np.partition(sizes, sizes.size - count)[sizes.size - count :]
    if np.isnan(largest).any():
        return None
    is_chosen = sizes > largest[0]
    missing = count - np.count_nonzero(is_chosen)
    is_chosen[np.flatnonzero(sizes == largest[0])[:missing]] = True
    return np.flatnonzero(is_chosen)

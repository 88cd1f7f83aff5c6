"""Codecs that store each value as a float."""

from collections.abc import Sequence
from typing import ClassVar

import numpy as np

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
from p2pfl_torrent.core.model.tensors import Array


class Floats(SliceCodec):
    """Rounds each value to nearest, ties to even.

    Attributes:
        dtype: of the stored values; None for that of the tensor.
    """

    dtype: ClassVar[str | None] = None

    def fields(
        self, settings: CodecSettings, dtype: str, shape: tuple[int, ...]
    ) -> tuple[Field, ...]:
        return (Field("", self.dtype or dtype, shape),)

    def encode(self, form: SliceFormat, values: Wide, base: Array | None) -> list[Array] | None:
        coded = narrow(form.fields[0].dtype, values)
        if not np.isfinite(widen(form.fields[0].dtype, coded)).all():
            return None
        return [coded if base is None else avoid_overflow(form, coded, base)]

    def decode(self, form: SliceFormat, arrays: Sequence[Array]) -> Wide:
        wide = widen(form.fields[0].dtype, arrays[0])
        return wide.astype(np.float64 if form.dtype == "F64" else np.float32, copy=False)


class Plain(Floats):
    """Keeps the tensor's dtype."""

    name = "none"
    is_exact = True


class Fp16(Floats):
    """IEEE 754 binary16."""

    name = "fp16"
    dtype = "F16"


class Bf16(Floats):
    """bfloat16."""

    name = "bf16"
    dtype = "BF16"

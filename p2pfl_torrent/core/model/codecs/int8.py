"""The codec ``int8``: steps from -127 to 127, with a scale for each row."""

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
    largest_finite,
    narrow,
    widen,
)
from p2pfl_torrent.core.model.tensors import Array

INT8_STEPS = 127  # int8 values are -127 to 127, which is symmetric

MAX_PLAIN_VECTOR = 4096
"""``int8`` leaves vectors of up to this many values uncompressed. Biases and norm weights differ in
magnitude: with a common scale the small ones would become 0. They are less than 1% of a model."""

VALUES_PER_SCALE = 256  # how many neighbouring values of a longer vector share a scale


class Int8(SliceCodec):
    """The error of a value is at most half a scale and one rounding."""

    name = "int8"

    def label(self, settings: CodecSettings) -> str:
        return "int8" if settings.one_scale else f"int8:{VALUES_PER_SCALE}"

    def fields(
        self, settings: CodecSettings, dtype: str, shape: tuple[int, ...]
    ) -> tuple[Field, ...] | None:
        if len(shape) > 1:
            num_scales = shape[0]
        elif settings.one_scale:
            num_scales = 1
        elif math.prod(shape) > MAX_PLAIN_VECTOR:
            num_scales = -(-math.prod(shape) // VALUES_PER_SCALE)
        else:
            return None
        scale = "F64" if dtype == "F64" else "F32"
        return Field("", "I8", shape), Field(":scale", scale, (num_scales,))

    def encode(self, form: SliceFormat, values: Wide, base: Array | None) -> list[Array] | None:
        fields = _to_steps(form, values)
        if fields is not None and base is not None:  # a sum that overflows gets a smaller step
            with np.errstate(over="ignore"):
                sums = narrow(form.dtype, widen(form.dtype, base) + self.decode(form, fields))
            overflows = ~np.isfinite(widen(form.dtype, sums))
            steps = cast("npt.NDArray[np.int8]", fields[0])
            steps[overflows] -= np.sign(steps[overflows])
        return fields

    def decode(self, form: SliceFormat, arrays: Sequence[Array]) -> Wide:
        steps, scale = arrays[0], cast("Wide", arrays[1])
        if not (np.isfinite(scale) & (scale >= 0)).all():
            raise RemoteProtocolError("a scale that is negative, infinite or NaN")
        wide = cast("Wide", _to_rows(form, steps).astype(scale.dtype))
        np.multiply(wide, scale[:, None], out=wide)
        return cast("Wide", _from_rows(form, wide))


def _to_steps(form: SliceFormat, wide: Wide) -> list[Array] | None:
    """Encode as int8 with a scale per row, so that the largest magnitude becomes 127."""
    rows = cast("Wide", _to_rows(form, wide))
    largest = np.maximum(rows.max(axis=1), -rows.min(axis=1))
    if not np.isfinite(largest).all():
        return None
    float_type = wide.dtype.type
    with np.errstate(under="ignore", over="ignore"):
        scale = largest / float_type(INT8_STEPS)
        # Round up: with a smaller scale, the largest value would need more than 127 steps.
        too_small = scale * float_type(INT8_STEPS) < largest
    scale = np.where(too_small, np.nextafter(scale, float_type(np.inf)), scale)
    # 127 steps must not exceed the dtype's range.
    scale = np.minimum(scale, float_type(_largest_scale(form)))
    divisor = np.where(scale > 0, scale, float_type(1))[:, None]
    steps = np.rint(rows / divisor)
    np.clip(steps, -INT8_STEPS, INT8_STEPS, out=steps)
    return [_from_rows(form, steps.astype(np.int8)), scale]


def _largest_scale(form: SliceFormat) -> float:
    """Return the largest scale of which 127 steps stay finite in the dtype of the computation."""
    dtype = "F32" if form.delta and form.dtype != "F64" else form.dtype
    largest = largest_finite(dtype)
    scale = largest / INT8_STEPS
    if dtype == "F64":
        return scale if scale * INT8_STEPS <= largest else math.nextafter(scale, 0.0)
    rounded = np.float32(scale)
    fits = float(rounded) * INT8_STEPS <= largest
    return float(rounded if fits else np.nextafter(rounded, np.float32(0)))


def _to_rows(form: SliceFormat, values: Array) -> Array:
    """Reshape a slice so that each row has one scale; a vector is padded with zeros."""
    (num_scales,) = form.fields[1].shape
    if len(form.shape) > 1 or num_scales == 1:
        return values.reshape(num_scales, -1)
    rows: Array = np.zeros((num_scales, VALUES_PER_SCALE), values.dtype)
    rows.reshape(-1)[: values.size] = values
    return rows


def _from_rows(form: SliceFormat, rows: Array) -> Array:
    """Undo ``_to_rows``."""
    return rows.reshape(-1)[: math.prod(form.shape)].reshape(form.shape)

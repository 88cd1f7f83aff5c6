"""Rounding tiles of float64 values."""

import numpy as np

from p2pfl_torrent.core.model.tensors import float64_to_bfloat16
from p2pfl_torrent.core.model.tiles import write_rounded


def test_the_fast_rounding_to_bfloat16_gives_the_bits_of_the_exact_one():
    every = np.arange(1 << 16, dtype=np.uint32) << 16
    with np.errstate(invalid="ignore"):  # signalling NaN
        floats = [
            (every + low).view(np.float32).astype(np.float64)
            for low in (0, 0x7FFF, 0x8000, 0x8001, 0xFFFF)
        ]
    values = np.concatenate([*floats, [1e300, -1e300, 1e-300]])
    values = np.stack([values, np.nextafter(values, np.inf), np.nextafter(values, -np.inf)])
    out = np.empty(values.shape, np.uint16)
    write_rounded(out, values)
    assert np.array_equal(out, float64_to_bfloat16(values))
    write_rounded(scalar := np.empty((), np.uint16), np.array(1.0))
    assert scalar == 0x3F80

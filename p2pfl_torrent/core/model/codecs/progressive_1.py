"""Reads layers of version 1, which a state directory may hold. Nothing writes them any more.

Such a layer with b bits has 2^b rows, and names one value in every column. The format is in
docs/specs/progressive.md.
"""

from itertools import accumulate

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.errors import RemoteProtocolError

ROW_BITS = (7, 6, 5, 4, 3, 2, 1, 0, 0, 0, 0, 0)
SHARES = (0.0, *accumulate((bits + 1) / (32 << bits) for bits in ROW_BITS))
MAGNITUDE_BYTES = 4


def decode(data: memoryview, size: int) -> npt.NDArray[np.float32]:
    """Return the sum of the layers of a vector with ``size`` values.

    Raises:
        RemoteProtocolError: the data does not end with a layer, or a magnitude is invalid.
    """
    total = np.zeros(size + (2 << ROW_BITS[0]), np.float32)
    for bits in ROW_BITS:
        columns = -(-size >> bits) | 1
        end = MAGNITUDE_BYTES + (bits + 1) * -(-columns // 8)
        if len(data) < end:
            break
        magnitude = np.frombuffer(data, "<f4", 1)
        if not 0 <= magnitude[0] < np.inf:
            raise RemoteProtocolError("a magnitude that is negative, infinite or NaN")
        packed = np.frombuffer(data[MAGNITUDE_BYTES:end], np.uint8).reshape(bits + 1, -1)
        signs, *planes = np.unpackbits(packed, axis=1, count=columns).astype(np.intp)
        rows = sum(plane << bit for bit, plane in enumerate(planes))
        with np.errstate(over="ignore"):  # the caller refuses values that are not finite
            total[rows * columns + np.arange(columns)] += np.where(signs, -magnitude, magnitude)
        data = data[end:]
        if not data:
            return total[:size]
    raise RemoteProtocolError("bytes that are no whole layers")

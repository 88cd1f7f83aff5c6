"""The rounding to half precision in swarms with layers that were started without ``thresholds``.

The state of a round has a float32 *rounding error* r beside each parameter w in BF16 or F16. Sites
train from w, and the common model is w + r. With the round's result a in float32:

    x = a + r;  w' = round(x);  r' = x - w'

The subtraction is exact, so a parameter that no site changes keeps its bits.
"""

import numpy as np

from p2pfl_torrent.core.model.codecs.codec import largest_finite, narrow, widen
from p2pfl_torrent.core.model.kernels import kernel
from p2pfl_torrent.core.model.tensors import Array, ModelSpec, TensorSpec

ROUNDING_SUFFIX = ":r"  # follows a tensor's name in the name of its rounding error


def rounding_errors_of(spec: ModelSpec) -> tuple[TensorSpec, ...]:
    """Return ``name:r`` for each parameter of half precision."""
    return tuple(
        TensorSpec(tensor.name + ROUNDING_SUFFIX, "F32", tensor.shape)
        for tensor in spec.tensors
        if spec.is_half_parameter(tensor)
    )


@kernel
def round_with_error(dtype: str, result: Array, error: Array) -> tuple[Array, Array]:
    """Return the new weights of a slice in ``dtype``, and its new rounding error.

    A finite result stays finite. One that is not, as in a mask, has no rounding error.

    Args:
        result: the round's mean, or an optimizer's new weights, in float32.
    """
    exact = np.array(result, np.float32).reshape(-1)
    is_finite, before, largest = np.isfinite(exact), error.reshape(-1), largest_finite(dtype)
    np.add(exact, before, out=exact, where=before != 0)  # adding 0 would turn -0.0 into 0.0
    np.clip(exact, -largest, largest, out=exact, where=is_finite)
    weights, lost = narrow(dtype, exact), np.zeros_like(exact)
    np.subtract(exact, widen(dtype, weights), out=lost, where=is_finite)
    return weights.reshape(result.shape), lost.reshape(result.shape)

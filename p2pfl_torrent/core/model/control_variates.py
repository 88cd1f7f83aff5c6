"""SCAFFOLD's control variates, which updates contain besides the model's tensors.

Karimireddy et al. 2020, algorithm 1, option II. Peer i trains with g - c_i + c instead of its
gradient g. After K steps with learning rate lr from x to y, its new control variate is

    c_i' = c_i - c + (x - y) / (K lr)

Peers exchange y and c_i'. Both are merged chunk by chunk by the weighted mean, and the mean of the
control variates is c in the next round. If all peers take part in every round with equal weights,
this is the paper's algorithm with a global step size of 1. The paper keeps the last c_i of an
absent peer forever; here it counts as long as the peer's last chunk replaces a missing one.

``drift_correction`` computes the same tensors in another way.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec

CONTROL_SUFFIX = ":c"  # follows the tensor's name in the name of its control variate
SHARES = ":gradient_shares"  # see ``drift_correction``


def with_controls(spec: ModelSpec, *, shares_dtype: str = "") -> ModelSpec:
    """Return the spec of a model and its control variates, which follow all its tensors.

    Each trained tensor has one: ``name:c``, in float64 for an F64 tensor and float32 for others.

    Args:
        shares_dtype: if given, the buffer ``SHARES`` follows, with a value for each of them.
    """
    controls = _controls(spec)
    shares = [TensorSpec(SHARES, shares_dtype, (len(controls),))] if shares_dtype else []
    return with_added(spec, controls, shares)


def with_added(
    spec: ModelSpec, parameters: Sequence[TensorSpec] = (), buffers: Sequence[TensorSpec] = ()
) -> ModelSpec:
    """Return the spec of a model that is followed by these tensors, as its ``controls``."""
    added = (*parameters, *buffers)
    return ModelSpec(
        (*spec.tensors, *added),
        spec.aliases,
        spec.buffers | {tensor.name for tensor in buffers},
        controls=frozenset(tensor.name for tensor in added),
    )


def _controls(spec: ModelSpec) -> tuple[TensorSpec, ...]:
    return tuple(
        TensorSpec(
            tensor.name + CONTROL_SUFFIX, "F64" if tensor.dtype == "F64" else "F32", tensor.shape
        )
        for tensor in spec.tensors
        if spec.is_trained(tensor)
    )


def controls_spec(spec: ModelSpec) -> ModelSpec:
    """Return only the tensors that ``with_added`` has added to a spec."""
    return ModelSpec(tuple(tensor for tensor in spec.tensors if tensor.name in spec.controls))


def without_controls(spec: ModelSpec) -> ModelSpec:
    """Return a spec without the tensors that ``with_added`` has added."""
    tensors = tuple(tensor for tensor in spec.tensors if tensor.name not in spec.controls)
    buffers = spec.buffers - spec.controls
    return replace(spec, tensors=tensors, buffers=buffers, controls=frozenset())

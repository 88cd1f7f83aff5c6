"""SCAFFOLD's control variates, which updates contain besides the model's tensors.

Karimireddy et al. 2020, algorithm 1, option II. Peer i trains with g - c_i + c instead of its
gradient g. After K steps with learning rate lr from x to y, its new control variate is

    c_i' = c_i - c + (x - y) / (K lr)

Peers exchange y and c_i'. Both are merged chunk by chunk by the weighted mean, and the mean of the
control variates is c in the next round. If all peers take part in every round with equal weights,
this is the paper's algorithm with a global step size of 1. The paper keeps the last c_i of an
absent peer forever; here it counts as long as the peer's last chunk replaces a missing one.
"""

from __future__ import annotations

from msgspec.structs import replace

from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec

CONTROL_SUFFIX = ":c"  # follows the tensor's name in the name of its control variate


def with_controls(spec: ModelSpec) -> ModelSpec:
    """Return the spec of a model and its control variates, which follow all its tensors.

    Each trained tensor has one: ``name:c``, in float64 for an F64 tensor and float32 for others.
    """
    return ModelSpec((*spec.tensors, *_controls(spec)), spec.aliases, spec.buffers)


def _controls(spec: ModelSpec) -> tuple[TensorSpec, ...]:
    return tuple(
        TensorSpec(
            tensor.name + CONTROL_SUFFIX, "F64" if tensor.dtype == "F64" else "F32", tensor.shape
        )
        for tensor in spec.tensors
        if spec.is_trained(tensor)
    )


def controls_spec(spec: ModelSpec) -> ModelSpec:
    """Return only the control variates of a spec from ``with_controls``."""
    names = {tensor.name for tensor in spec.tensors}
    found = (t for t in spec.tensors if t.name.endswith(CONTROL_SUFFIX))
    return ModelSpec(tuple(t for t in found if t.name.removesuffix(CONTROL_SUFFIX) in names))


def without_controls(spec: ModelSpec) -> ModelSpec:
    """Return only the model of a spec from ``with_controls``."""
    names = {tensor.name for tensor in controls_spec(spec).tensors}
    tensors = tuple(t for t in spec.tensors if t.name not in names)
    return replace(spec, tensors=tensors)

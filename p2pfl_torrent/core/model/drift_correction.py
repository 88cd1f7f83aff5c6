"""The formulas of ``federate.drift_correction``.

As in SCAFFOLD (Karimireddy et al. 2020), site i adds c - c_i to its gradients. Here c_i is a moving
mean of measured gradients, so the optimizer can be of any kind. For each parameter, with n steps in
this round and m steps in the last:

    c_i' = (m c_i + sum of the n gradients) / (m + n)

A site without a c_i trains uncorrected, and takes c for c_i and n for m.

The corrections must cancel in the swarm's mean, because Adam turns even a tiny constant rest into
full steps. So a site that has no gradient of a parameter sends zeros, and all sites add c - s c_i,
where s is the share of the weight of the sites that have had one. The exception is a value whose
gradient is exactly 0 in a step: it gets no offset in that step, unless it is in an embedding.

With secure sums, a sum with the other sites' zeros would hide nothing, and s would reveal their
numbers of samples. So ``SHARES`` has integers, whose mean is not weighted, and a c_i is sent and
used only while all sites have gradients.
"""

from collections.abc import Callable, Iterator

import numpy as np

from p2pfl_torrent.core.model.control_variates import CONTROL_SUFFIX, SHARES
from p2pfl_torrent.core.model.own_tensors import OWN_SUFFIX
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec

WHOLE_SHARE = 4096  # stands for s = 1
STEPS = SHARES + OWN_SUFFIX
"""The number of steps m of each parameter; 0 if the site has no c_i for it."""

POSSIBLE_CAUSE = (
    " federate.drift_correction changes the gradients, and can cause this: try a run without it."
)
"""Ends the messages about a diverging training while the correction is in force."""

GradientSum = Callable[[str], tuple[Array, int] | None]
"""Returns the sum of a parameter's gradients and their number; None if it has had none."""


def corrected_names(model: ModelSpec) -> list[str]:
    """Return the parameters that have a control variate, in the order of ``SHARES``."""
    return sorted(tensor.name for tensor in model.tensors if model.is_trained(tensor))


def gradient_offsets(model: ModelSpec, start: Arrays) -> Iterator[tuple[str, Array]]:
    """Yield each parameter for which this site has a c_i, with what to add to its gradients.

    Args:
        start: the swarm's tensors at the start of the round, and this site's own.
    """
    for index, name in enumerate(corrected_names(model)):
        if _earlier_steps(start, index) and not is_withheld(start, index):
            own = np.multiply(start[name + CONTROL_SUFFIX + OWN_SUFFIX], share_of(start, index))
            yield name, np.asarray(np.subtract(start[name + CONTROL_SUFFIX], own))


def next_controls(
    model: ModelSpec, start: Arrays, gradient_sum: GradientSum, *, is_resumed: bool
) -> dict[str, Array]:
    """Return this site's new control variates, with ``SHARES`` and ``STEPS``.

    Args:
        is_resumed: whether the round's steps may have been taken before a restart. A parameter
            without gradients then keeps its c_i.
    """
    names = corrected_names(model)
    steps = np.zeros(len(names), start[SHARES].dtype)
    shares = np.zeros_like(steps)
    controls: dict[str, Array] = {}
    for index, name in enumerate(names):
        control = name + CONTROL_SUFFIX
        earlier = _earlier_steps(start, index)
        before = start[control + OWN_SUFFIX if earlier else control]
        measured = gradient_sum(name)
        if measured is not None and np.isfinite(measured[0]).all():
            controls[control] = _moving_mean(before, earlier, *measured)
            steps[index] = measured[1]
        elif is_resumed and earlier:
            controls[control] = before
            steps[index] = earlier
        shares[index] = WHOLE_SHARE if steps[index] else 0
        if not steps[index] or is_withheld(start, index):
            controls[control] = np.zeros(before.shape, before.dtype)
            steps[index] = 0
    return {**controls, SHARES: shares, STEPS: steps}


def has_secure_sums(start: Arrays) -> bool:
    """Whether the control variates of this swarm travel in secure sums."""
    return np.issubdtype(start[SHARES].dtype, np.integer)


def share_of(start: Arrays, index: int) -> float:
    """Return s for the parameter with this index."""
    return min(1.0, max(0.0, float(start[SHARES][index]) / WHOLE_SHARE))


def is_withheld(start: Arrays, index: int) -> bool:
    """Whether a secure sum would have too few sites' values of the parameter with this index."""
    return has_secure_sums(start) and share_of(start, index) < 1


def _earlier_steps(start: Arrays, index: int) -> int:
    return int(start[STEPS][index]) if STEPS in start else 0


def _moving_mean(before: Array, earlier_steps: int, total: Array, steps: int) -> Array:
    weight = earlier_steps or steps
    mean = np.multiply(before, weight / (weight + steps)) + np.divide(total, weight + steps)
    return np.asarray(mean, before.dtype, order="C")

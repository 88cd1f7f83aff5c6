"""Finds a site's own constants, such as class weights, that joining has replaced."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from p2pfl_torrent.core.model.tensors import Arrays, ModelSpec
from p2pfl_torrent.core.model.tiles import widened
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.learning.norm_layers import RUNNING_STATISTICS
from p2pfl_torrent.wording import some_of

_ESTIMATES = (*RUNNING_STATISTICS, "_u", "_v", "min_val", "max_val")  # spectral norm, observers
COMPARED = 1 << 20  # values of each buffer
TOLERANCE = 1e-4  # machines compute tables, such as position encodings, slightly differently


def replaced_buffers(spec: ModelSpec, own: Arrays, swarm: Arrays) -> list[str]:
    """Return the buffers that this site has filled with other values than the swarm's."""
    names = []
    for tensor in spec.tensors:
        if tensor.name in spec.buffers and not tensor.name.endswith(_ESTIMATES):
            ours, theirs = (
                widened(each[tensor.name].reshape(-1)[:COMPARED]) for each in (own, swarm)
            )
            is_unfilled = not ours.any() or (ours == 1).all()
            if not (is_unfilled or np.allclose(ours, theirs, TOLERANCE, TOLERANCE, equal_nan=True)):
                names.append(tensor.name)
    return names


def constant_warnings(
    replaced: list[str], start: Arrays, trained: Arrays
) -> Iterator[WarningIssued]:
    """Yield a warning if training has not changed a replaced buffer, which is then no statistic."""
    if names := [name for name in replaced if np.array_equal(start[name], trained[name])]:
        message = (
            f"Joining has replaced this site's values of {some_of(names)} by another site's. If "
            "each site needs its own, as for class weights, list them in chunk.exclude at every "
            "site. Otherwise give all sites the same seed, or the same values: "
            "p2pfl_torrent.agree computes common means and scales from their data."
        )
        yield WarningIssued("replaced buffers", message)

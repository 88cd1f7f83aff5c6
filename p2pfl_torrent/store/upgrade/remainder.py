"""Reads the remainder that earlier versions kept of progressive updates, in ``remainder/``.

It has what the last updates have not delivered. A peer adds it to its model once, so that it is in
its next update, and deletes it when that update is stored.
"""

import shutil
from collections.abc import Callable
from pathlib import Path

import numpy as np

from p2pfl_torrent.core.model.chunk_values import replace_non_finite
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, TensorSpec
from p2pfl_torrent.core.model.tiles import as_floats, widened, write_rounded
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.store.checkpoints import read_checkpoint
from p2pfl_torrent.store.store_errors import StoreError

DIRECTORY = "remainder"
MOST_TIMES_WEIGHTS = 16  # the file has no hash, so only its values can show that it is damaged


def with_usable_remainder(
    state_dir: Path,
    spec: ModelSpec,
    round: int,
    weights: dict[str, Array],
    emit: Callable[[WarningIssued], object],
) -> dict[str, Array]:
    """As ``add_remainder``, but warn of a damaged remainder, and return the weights without it."""
    try:
        return add_remainder(state_dir, spec, round, weights)
    except StoreError as error:
        message = (
            f"{error}, so it is not used. It has only what earlier updates left unsent, which "
            "training learns again."
        )
        emit(WarningIssued("remainder", message))
        return weights


def add_remainder(
    state_dir: Path, spec: ModelSpec, round: int, weights: Arrays
) -> dict[str, Array]:
    """Return the weights that a round starts from, plus the remainder of the round before, if any.

    Raises:
        StoreError: the file is damaged, or its values are far larger than the weights.
    """
    path = state_dir / DIRECTORY / "checkpoints" / f"round-{2 * round - 1}.safetensors"
    if not path.exists():
        return dict(weights)
    trained = list(filter(spec.is_trained, spec.tensors))
    wide = (TensorSpec(t.name, "F64" if t.dtype == "F64" else "F32", t.shape) for t in trained)
    try:
        remainder = read_checkpoint(path, ModelSpec(tuple(wide)), None)
    except StoreError as error:
        raise StoreError(f"{path} is damaged") from error
    finite = (as_floats(t.dtype, replace_non_finite(t.dtype, weights[t.name])) for t in trained)
    limit = MOST_TIMES_WEIGHTS * max(map(_largest, finite), default=0.0)
    if not all(_largest(rest) <= limit for rest in remainder.values()):
        raise StoreError(f"{path} has values that are far larger than the model's")
    added = dict(weights)
    for name, rest in remainder.items():
        if rest.any():
            added[name] = np.empty_like(weights[name])
            write_rounded(added[name], np.asarray(widened(weights[name]) + widened(rest)))
    return added


def delete_remainder(state_dir: Path) -> None:
    """Delete the remainder, if there is one."""
    shutil.rmtree(state_dir / DIRECTORY, ignore_errors=True)


def _largest(values: Array) -> float:
    return float(np.abs(values).max(initial=0))

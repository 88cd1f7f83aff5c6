"""Reads the remainder that earlier versions kept of progressive updates, in ``remainder/``.

It has what the last updates have not delivered. A peer carries it over into its next update.
"""

import shutil
from collections.abc import Callable
from pathlib import Path

import numpy as np

from p2pfl_torrent.core.model.chunk_values import replace_non_finite
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec
from p2pfl_torrent.core.model.tiles import as_floats, change_spec
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.store.checkpoints import read_checkpoint
from p2pfl_torrent.store.store_errors import StoreError

DIRECTORY = "remainder"
MOST_TIMES_WEIGHTS = 16  # the file has no hash, so only its values can show that it is damaged


def take_remainder(
    state_dir: Path,
    spec: ModelSpec,
    round: int,
    weights: Arrays,
    emit: Callable[[WarningIssued], object],
) -> Arrays | None:
    """As ``read_remainder``, but delete its file, and only warn if it is damaged."""
    try:
        return read_remainder(state_dir, spec, round, weights)
    except StoreError as error:
        message = (
            f"{error}, so it is not used. It has only what earlier updates left unsent, which "
            "training learns again."
        )
        emit(WarningIssued("remainder", message))
        return None
    finally:
        shutil.rmtree(state_dir / DIRECTORY, ignore_errors=True)


def read_remainder(state_dir: Path, spec: ModelSpec, round: int, weights: Arrays) -> Arrays | None:
    """Return the remainder of the round before this one; None if there is none.

    Args:
        weights: those that the round starts from.

    Raises:
        StoreError: the file is damaged, or its values are far larger than the weights.
    """
    path = state_dir / DIRECTORY / "checkpoints" / f"round-{2 * round - 1}.safetensors"
    if not path.exists():
        return None
    trained = filter(spec.is_trained, spec.tensors)
    try:
        remainder = read_checkpoint(path, change_spec(spec), None)
    except StoreError as error:
        raise StoreError(f"{path} is damaged") from error
    finite = (as_floats(t.dtype, replace_non_finite(t.dtype, weights[t.name])) for t in trained)
    limit = MOST_TIMES_WEIGHTS * max(map(_largest, finite), default=0.0)
    if not all(_largest(rest) <= limit for rest in remainder.values()):
        raise StoreError(f"{path} has values that are far larger than the model's")
    # Copies, so that the file can be deleted.
    return {name: np.array(rest) for name, rest in remainder.items()}


def _largest(values: Array) -> float:
    return float(np.abs(values).max(initial=0))

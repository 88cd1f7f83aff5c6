"""The remainder that earlier versions have stored."""

import numpy as np
import pytest

from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.store import Checkpoints, StoreError
from p2pfl_torrent.store.upgrade.remainder import read_remainder, take_remainder

SPEC = ModelSpec((TensorSpec("w", "F16", (3,)), TensorSpec("steps", "I64", ())))
WEIGHTS = {"w": np.array([1, -np.inf, 0], np.float16), "steps": np.array(5)}


def store(state_dir, values, after_round=2):
    files = Checkpoints(state_dir / "remainder", ModelSpec((TensorSpec("w", "F32", (3,)),)))
    return files.save(2 * after_round + 1, {"w": np.array(values, np.float32)})


def test_it_is_taken_once_and_only_by_the_next_round(tmp_path):
    store(tmp_path, [0.5, 0, -2])

    later = read_remainder(tmp_path, SPEC, 4, WEIGHTS)
    first, second = (take_remainder(tmp_path, SPEC, 3, WEIGHTS, pytest.fail) for _ in range(2))

    assert first["w"].tolist() == [0.5, 0, -2]
    assert later is second is None


@pytest.mark.parametrize("value", [1e34, -200, np.nan])
def test_one_that_would_spoil_the_model_is_refused(tmp_path, value):
    store(tmp_path, [0, 0, value])

    with pytest.raises(StoreError, match="far larger"):
        read_remainder(tmp_path, SPEC, 3, WEIGHTS)


def test_a_file_that_is_cut_off_is_refused(tmp_path):
    path = store(tmp_path, [0, 0, 0])
    path.write_bytes(path.read_bytes()[:-1])

    with pytest.raises(StoreError, match="damaged"):
        read_remainder(tmp_path, SPEC, 3, WEIGHTS)

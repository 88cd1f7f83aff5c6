"""A small file of the state directory that has become huge counts as damaged."""

import numpy as np
import pytest

from p2pfl_torrent.core.model.chunking import write_tensors
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.store import StoreError, load_genesis
from p2pfl_torrent.store.kept_arrays import StoredArrays
from p2pfl_torrent.store.privacy_files import load_dealt_round
from p2pfl_torrent.store.restart_files import load_plans
from p2pfl_torrent.system.files import open_file, resize

pytestmark = pytest.mark.skipif("sys.platform == 'win32'", reason="needs sparse files")


def make_huge(path):
    with open_file(path, "w") as file:
        resize(file.fileno(), 1 << 40)


def test_a_huge_plan_is_ignored(tmp_path):
    make_huge(tmp_path / "plan.json")
    assert load_plans(tmp_path) is None


def test_arrays_with_a_huge_hash_are_reported_and_dropped(tmp_path):
    spec = ModelSpec((TensorSpec("a", "F32", (1,)),))
    damaged = []
    stored = StoredArrays(tmp_path, "kept", spec, damaged.append)
    with stored.draft(1) as write:
        write_tensors(spec, {"a": np.zeros(1, np.float32)}, write)
    make_huge(next(tmp_path.rglob("*.hash")))
    assert stored.load_before(2) is None
    assert [path.name for path in damaged] == ["round-1.safetensors"]


@pytest.mark.parametrize(
    ("name", "load"),
    [("genesis.json", load_genesis), ("secure-sums.json", lambda d: load_dealt_round(d, b""))],
)
def test_a_huge_file_that_is_needed_is_refused_by_name(name, load, tmp_path):
    make_huge(tmp_path / name)
    with pytest.raises(StoreError, match=f"{name}.*too large"):
        load(tmp_path)

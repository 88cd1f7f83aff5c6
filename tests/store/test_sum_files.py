"""The files of ``Peer.sum`` in a state directory."""

import pytest

from p2pfl_torrent.core.value_sums.places import Place, Stage
from p2pfl_torrent.store import StoreError
from p2pfl_torrent.store.sum_files import SumFiles


def test_only_old_sums_of_the_loop_are_deleted(tmp_path):
    files = SumFiles(tmp_path, b"swarm")
    places = [Place(0, Stage.BEFORE), Place(2, Stage.AFTER), Place(2, Stage.TRAINING, 3)]
    for place in places:
        files.save_owners(place, ["a", "b"])
        files.save_result(place, b"sum", oldest_round=2)
    files.save_result(Place(9, Stage.EXCHANGED), b"later", oldest_round=3)
    assert [files.result(place) for place in places] == [b"sum", b"sum", None]
    assert [files.bound_to(place) for place in places] == [("a", "b"), ("a", "b"), ()]


def test_a_damaged_result_counts_as_none_and_damaged_owners_are_an_error(tmp_path):
    files, place = SumFiles(tmp_path, b"swarm"), Place(0, Stage.BEFORE)
    files.save_owners(place, ["a"])
    files.save_result(place, b"sum", oldest_round=0)
    assert SumFiles(tmp_path, b"other swarm").result(place) is None
    for path in (tmp_path / "sums").iterdir():
        path.write_bytes(path.read_bytes()[:-1] + b"x")
    assert files.result(place) is None
    with pytest.raises(StoreError, match="delete the file"):
        files.bound_to(place)

"""A stored file that is nested too deeply to decode is treated like any other damaged file."""

from pathlib import Path

import pytest

from p2pfl_torrent.peer.member.importance_scorer import GradientHistory
from p2pfl_torrent.store import StoreError, load_genesis
from p2pfl_torrent.store.partial_download import open_download
from p2pfl_torrent.store.privacy_files import load_account, load_dealt_round
from p2pfl_torrent.store.restart_files import load_addresses
from p2pfl_torrent.store.stored_model import load_spec, spec_of_file
from p2pfl_torrent.store.unshared_tensors import load_unshared

NESTED = b'{"x":' + b"[" * 200_000


def test_a_download_begins_again(tmp_path: Path) -> None:
    (tmp_path / "download").write_bytes(bytes(100))
    (tmp_path / "download.json").write_bytes(NESTED)
    with open_download(tmp_path, 100, bytes(32)) as download:
        assert download.missing == [(0, 100)]


def test_files_that_can_be_missed_are_ignored(tmp_path: Path) -> None:
    (tmp_path / "members.json").write_bytes(NESTED)
    (tmp_path / "gradients.msgpack").write_bytes(b"\x81\xa1x" + b"\x91" * 200_000)
    assert load_addresses(tmp_path) == {}
    assert GradientHistory(tmp_path, bytes(32), 1).load() == {}


@pytest.mark.parametrize(
    ("name", "load"),
    [
        ("genesis.json", load_genesis),
        ("model.json", load_spec),
        ("unshared.json", load_unshared),
        ("privacy.json", load_account),
        ("secure-sums.json", lambda folder: load_dealt_round(folder, bytes(32))),
    ],
)
def test_other_files_are_named_in_an_error(name: str, load, tmp_path: Path) -> None:
    (tmp_path / name).write_bytes(NESTED)
    with pytest.raises(StoreError, match=name):
        load(tmp_path)


def test_the_header_of_a_checkpoint_is_refused(tmp_path: Path) -> None:
    path, header = tmp_path / "round-1.safetensors", b'{"w":' + NESTED
    path.write_bytes(len(header).to_bytes(8, "little") + header)
    with pytest.raises(StoreError, match="cannot be read"):
        spec_of_file(path)

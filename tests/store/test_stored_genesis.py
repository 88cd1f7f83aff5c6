"""The file with the genesis of a state directory."""

import os
from pathlib import Path

import pytest

from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.store import StoreError, load_genesis, save_genesis
from tests.core.swarm_world import World

GENESIS = World("a").genesis


def test_a_genesis_is_saved_and_loaded(tmp_path: Path) -> None:
    assert load_genesis(tmp_path) is None
    save_genesis(tmp_path, GENESIS)
    assert load_genesis(tmp_path) == GENESIS
    assert [path.name for path in tmp_path.iterdir()] == ["genesis.json"]


def test_an_unchanged_genesis_is_not_written_again(tmp_path: Path) -> None:
    save_genesis(tmp_path, GENESIS)
    before = (tmp_path / "genesis.json").stat().st_ino
    save_genesis(tmp_path, GENESIS)
    assert (tmp_path / "genesis.json").stat().st_ino == before


def test_a_genesis_is_replaced_atomically(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    save_genesis(tmp_path, GENESIS)
    other = Genesis(GENESIS.terms, "another run", "a", GENESIS.initial_hash)

    def fail(source: Path, target: Path) -> None:
        raise OSError("the power is gone")

    with monkeypatch.context() as patch, pytest.raises(StoreError, match="the power is gone"):
        patch.setattr(os, "replace", fail)
        save_genesis(tmp_path, other)
    assert load_genesis(tmp_path) == GENESIS
    save_genesis(tmp_path, other)
    assert load_genesis(tmp_path) == other


@pytest.mark.parametrize("size", [0, 20])
def test_a_truncated_genesis_raises_a_store_error(size: int, tmp_path: Path) -> None:
    save_genesis(tmp_path, GENESIS)
    path = tmp_path / "genesis.json"
    path.write_bytes(path.read_bytes()[:size])
    with pytest.raises(StoreError, match=r"genesis.json is damaged .* delete .* except identity"):
        load_genesis(tmp_path)

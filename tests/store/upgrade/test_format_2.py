"""Upgrades a recorded state directory of the mode ``reduce`` in format 2."""

import os
import sqlite3
from contextlib import closing, suppress

import pytest
from msgspec.structs import replace

from p2pfl_torrent.store import load_genesis
from p2pfl_torrent.store.upgrade import format_2
from p2pfl_torrent.store.upgrade.format_2 import upgrade_directory, upgrade_genesis
from tests.compatibility.archives import FORMATS, unpack


class Killed(BaseException):
    pass


@pytest.mark.parametrize("steps", [0, 1, 2, 3])
def test_the_last_whole_round_is_kept_wherever_the_upgrade_is_killed(steps, tmp_path, monkeypatch):
    state = unpack(FORMATS[0] / "killed-reduce.tar.xz", tmp_path) / "2" / "state"
    model = (state / "checkpoints" / "round-6.safetensors").read_bytes()
    old = load_genesis(state)
    new = upgrade_genesis(old, lambda rules: replace(old.terms, collect_share=0.65))
    left = iter(range(steps))

    def killing(step):
        def run(*arguments):
            if next(left, None) is None:
                raise Killed
            step(*arguments)

        return run

    with monkeypatch.context() as patch, suppress(Killed):
        patch.setattr(os, "replace", killing(os.replace))
        patch.setattr(format_2, "save_genesis", killing(format_2.save_genesis))
        upgrade_directory(state, old, new)
    assert load_genesis(state) == old
    upgrade_directory(state, old, new)
    assert load_genesis(state) == new == upgrade_genesis(new, lambda rules: new.terms)
    assert (new.terms.rounds.total, new.terms.rounds.exchange_timeout) == (6, 60.0)
    files = {path.name: path.read_bytes() for path in (state / "checkpoints").iterdir()}
    assert files == {"round-3.safetensors": model}
    with closing(sqlite3.connect(state / "chunks.sqlite")) as db:
        assert db.execute("SELECT round FROM rounds").fetchall() == [(1,), (2,), (3,)]

"""The keys of `demo`, `run` and the testnet are the same in each run, and secret."""

import os
import subprocess
import sys

import pytest

from p2pfl_torrent.peer.peer_identity import identity_of
from p2pfl_torrent.peer.setup.rehearsal_keys import RehearsalKeys


def keys_of(user, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(user))
    return RehearsalKeys.load()


def test_a_key_depends_on_the_user_and_the_number(tmp_path, monkeypatch):
    today = keys_of(tmp_path / "ann", monkeypatch)
    tomorrow = keys_of(tmp_path / "ann", monkeypatch)
    other = keys_of(tmp_path / "bob", monkeypatch)
    assert tomorrow.store(1, tmp_path / "state") == today.peer_id(1)
    assert identity_of(tmp_path / "state") == today.peer_id(1)
    assert len({today.peer_id(1), today.peer_id(2), other.peer_id(1), today.secret.peer_id}) == 4
    assert not today.warning


def test_a_stored_key_stays(tmp_path):
    stored = identity_of(tmp_path)
    assert RehearsalKeys.load().store(1, tmp_path) == stored


def test_without_a_place_for_the_secret_each_run_has_new_keys(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    first = keys_of(tmp_path / "file", monkeypatch)
    assert "will not repeat their graph" in first.warning
    assert first.peer_id(1) != RehearsalKeys.load().peer_id(1)


@pytest.mark.skipif(sys.platform == "win32", reason="has no modes")
def test_a_secret_that_others_can_read_is_not_used(tmp_path, monkeypatch):
    private = keys_of(tmp_path, monkeypatch)
    (tmp_path / "p2pfl-torrent/rehearsal.key").chmod(0o644)
    exposed = RehearsalKeys.load()
    assert "can be read by other users" in exposed.warning
    assert exposed.peer_id(1) != private.peer_id(1)
    subprocess.run(exposed.warning.split("`")[1], shell=True, check=True)
    assert RehearsalKeys.load().peer_id(1) == private.peer_id(1)


def test_the_advice_for_a_damaged_secret_is_to_copy_it_again(tmp_path, monkeypatch):
    keys_of(tmp_path, monkeypatch)
    (tmp_path / "p2pfl-torrent/rehearsal.key").write_bytes(b"cut short")
    assert "Copy it again" in RehearsalKeys.load().warning


@pytest.mark.skipif(sys.platform == "win32" or os.geteuid() != 0, reason="needs root")
def test_under_sudo_the_secret_belongs_to_the_caller(tmp_path, monkeypatch):
    monkeypatch.setenv("SUDO_UID", "1234")
    monkeypatch.setenv("SUDO_GID", "1234")
    keys_of(tmp_path / "state", monkeypatch)
    assert [path.stat().st_uid for path in tmp_path.rglob("*")] == [1234] * 3
    assert tmp_path.stat().st_uid == 0

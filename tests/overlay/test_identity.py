import os
import re
import stat
from pathlib import Path

import base58
import pytest
from hypothesis import given
from hypothesis import strategies as st
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.identity_utils import load_identity, save_identity
from libp2p.peer.id import ID

from p2pfl_torrent.overlay.identity import (
    Identity,
    IdentityError,
    is_peer_id,
    peer_id_from_bytes,
    verify,
)

SEED = bytes(range(32))


def test_key_is_created_once(tmp_path: Path) -> None:
    path = tmp_path / "state" / "identity.key"
    made = Identity.load_or_create(path)
    assert Identity.load_or_create(path).peer_id == made.peer_id
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
    assert list(path.parent.iterdir()) == [path]


def test_processes_that_start_together_use_the_same_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "identity.key"
    other = Identity.load_or_create(path)
    # As if the other process created the file after this check.
    monkeypatch.setattr(Path, "exists", lambda self: False)
    assert Identity.load_or_create(path).peer_id == other.peer_id
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("mode", [0o644, 0o640, 0o604])
def test_key_readable_by_others_is_refused(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "identity.key"
    Identity.load_or_create(path)
    path.chmod(mode)
    with pytest.raises(IdentityError, match="can be read by other users: run 'chmod 600"):
        Identity.load_or_create(path)


@pytest.mark.parametrize(
    "content", [b"", b"short", bytes(36), bytes.fromhex("08011220") + bytes(33)]
)
def test_damaged_key_is_refused_and_not_overwritten(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "identity.key"
    Identity.load_or_create(path)
    path.write_bytes(content)
    with pytest.raises(IdentityError, match="is damaged: restore it"):
        Identity.load_or_create(path)
    assert path.read_bytes() == content


def test_directory_instead_of_key_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(
        IdentityError, match=r"cannot be used \((Is a directory|Permission denied)\)"
    ):
        Identity.load_or_create(tmp_path)


def test_file_instead_of_directory_is_reported(tmp_path: Path) -> None:
    (tmp_path / "state").write_text("")
    for path in (tmp_path / "state" / "identity.key", tmp_path / "state" / "a" / "identity.key"):
        with pytest.raises(IdentityError, match=re.escape(f"({path.parent} is not a directory)")):
            Identity.load_or_create(path)


@pytest.mark.parametrize("stored", ["chunks.sqlite", "genesis.json"])
def test_missing_key_beside_stored_data_is_not_replaced(tmp_path: Path, stored: str) -> None:
    (tmp_path / stored).write_text("")
    with pytest.raises(
        IdentityError, match=r"has lost its identity\.key: restore it from a backup"
    ):
        Identity.load_or_create(tmp_path / "identity.key")
    assert [path.name for path in tmp_path.iterdir()] == [stored]


def test_key_file_is_compatible_with_py_libp2p(tmp_path: Path) -> None:
    ours = tmp_path / "ours.key"
    identity = Identity.load_or_create(ours)
    assert str(ID.from_pubkey(load_identity(ours).public_key)) == identity.peer_id
    theirs = tmp_path / "theirs.key"
    keys = create_new_key_pair()
    Identity.load_or_create(theirs)  # py-libp2p does not make a new file private on Windows
    save_identity(keys, theirs)
    assert Identity.load_or_create(theirs).peer_id == str(ID.from_pubkey(keys.public_key))


def test_seed_gives_the_same_peer_id_as_py_libp2p() -> None:
    identity = Identity.ephemeral(SEED)
    assert identity.peer_id == str(ID.from_pubkey(create_new_key_pair(SEED).public_key))
    assert identity.peer_id == Identity.ephemeral(SEED).peer_id
    assert Identity.ephemeral().peer_id != Identity.ephemeral().peer_id
    with pytest.raises(IdentityError, match="32 bytes, not 3"):
        Identity.ephemeral(b"abc")


def test_signature_is_valid_for_its_peer_only() -> None:
    one, other = Identity.ephemeral(SEED), Identity.ephemeral()
    signature = one.sign(b"message")
    assert verify(one.peer_id, b"message", signature)
    assert not verify(one.peer_id, b"massage", signature)
    assert not verify(other.peer_id, b"message", signature)
    assert not verify(one.peer_id, b"message", signature[:-1])
    assert not verify(one.peer_id, b"message", b"")


@given(st.text(max_size=80), st.binary(max_size=80), st.binary(max_size=80))
def test_verifying_garbage_returns_false(peer_id: str, message: bytes, signature: bytes) -> None:
    assert not verify(peer_id, message, signature)
    assert not verify(Identity.ephemeral(SEED).peer_id, message, signature)


@given(st.binary(max_size=60))
def test_only_ed25519_peer_ids_are_accepted(raw: bytes) -> None:
    text = base58.b58encode(raw).decode()
    assert is_peer_id(text) == (len(raw) == 38 and raw.startswith(bytes.fromhex("002408011220")))
    assert peer_id_from_bytes(raw) == (text if is_peer_id(text) else None)


def test_only_canonical_text_of_a_peer_id_is_accepted() -> None:
    peer_id = Identity.ephemeral(SEED).peer_id
    assert is_peer_id(peer_id)
    assert not is_peer_id(peer_id + " ")
    assert not is_peer_id(peer_id + "\n")
    assert not is_peer_id("1" + peer_id)


def test_repr_does_not_contain_the_secret() -> None:
    identity = Identity.ephemeral(SEED)
    assert repr(identity) == f"<Identity {identity.peer_id}>"


@pytest.mark.skipif(os.name == "nt" or os.getuid() == 0, reason="modes do not restrict this user")
def test_unwritable_directory_is_reported(tmp_path: Path) -> None:
    tmp_path.chmod(0o500)
    with pytest.raises(IdentityError, match="Permission denied"):
        Identity.load_or_create(tmp_path / "identity.key")

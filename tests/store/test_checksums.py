"""No flipped bit changes what an account, a record of secrets or a file of weights says."""

import numpy as np
import pytest

from p2pfl_torrent.core.privacy.accounting import PrivacyAccount
from p2pfl_torrent.peer.model.program_state import load_program_state, save_program_state
from p2pfl_torrent.store import (
    StoreError,
    load_account,
    load_dealt_round,
    save_account,
    save_dealt_round,
)
from p2pfl_torrent.store.stored_agreement import load_owners, save_owners
from p2pfl_torrent.store.unshared_tensors import CONSTANTS, Unshared, load_constants, save_unshared

ACCOUNT = PrivacyAccount(5, 5.25, "ab", 5)
UNSHARED = Unshared(3, (), (), is_earlier_run=False)
TENSORS = {"b": np.ones(2, np.float16), "a": np.arange(3, dtype=np.float32)}

# For each file: how to save it, how to load it, and what that returns.
FILES = {
    "privacy.json": (lambda folder: save_account(folder, ACCOUNT), load_account, ACCOUNT),
    "secure-sums.json": (
        lambda folder: save_dealt_round(folder, b"id", 7),
        lambda folder: load_dealt_round(folder, b"id"),
        7,
    ),
    CONSTANTS: (
        lambda folder: save_unshared(folder, UNSHARED, TENSORS),
        lambda folder: {name: each.tolist() for name, each in load_constants(folder).items()},
        {"a": [0, 1, 2], "b": [1, 1]},
    ),
    "agreement-owners.txt": (
        lambda folder: save_owners(folder, ("a", "b")),
        load_owners,
        ("a", "b"),
    ),
    "context": (
        lambda folder: save_program_state(folder / "context", b"kept"),
        lambda folder: load_program_state(folder / "context"),
        b"kept",
    ),
}


@pytest.mark.parametrize("name", FILES)
def test_a_flipped_bit_is_named_or_changes_nothing(name, tmp_path):
    save, load, expected = FILES[name]
    save(tmp_path)
    assert load(tmp_path) == expected
    path = tmp_path / name
    sound = path.read_bytes()
    errors = []
    for bit in range(0, 8 * len(sound), 3):
        damaged = bytearray(sound)
        damaged[bit // 8] ^= 1 << bit % 8
        path.unlink()
        path.write_bytes(damaged)
        try:
            assert load(tmp_path) == expected
        except StoreError as error:
            errors.append(str(error))
    assert errors
    assert all(str(path) in error for error in errors)


def test_files_of_earlier_versions_have_no_checksum(tmp_path):
    (tmp_path / "privacy.json").write_text('{"updates":5,"cost":5.25,"swarm":"ab","round":5}')
    (tmp_path / "agreement-owners.txt").write_text("a b")
    assert load_account(tmp_path) == ACCOUNT
    assert load_owners(tmp_path) == ("a", "b")


def test_a_start_mends_damaged_constants(tmp_path):
    save, load, expected = FILES[CONSTANTS]
    save(tmp_path)
    path = tmp_path / CONSTANTS
    path.write_bytes(path.read_bytes()[:-1] + b"?")
    save(tmp_path)
    assert load(tmp_path) == expected

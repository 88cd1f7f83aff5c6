"""``<state>/privacy.json``: how many updates with noise this peer has released."""

from __future__ import annotations

from pathlib import Path

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.privacy.accounting import PrivacyAccount
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.store.store_errors import StoreError
from p2pfl_torrent.system.files import read_file


def load_account(state_dir: Path) -> PrivacyAccount:
    """Load the account; an empty one if there is no file.

    Raises:
        StoreError: the file cannot be read. Starting from zero would understate epsilon.
    """
    path = _path(state_dir)
    try:
        return msgspec.json.decode(read_file(path), type=prepared(PrivacyAccount))
    except FileNotFoundError:
        return PrivacyAccount(0, 0.0)
    except (OSError, *MALFORMED) as error:
        raise StoreError(
            f"The privacy account {path} cannot be read ({error}): restore it from a backup, or "
            "delete it, after which reports count only the rounds of this run."
        ) from error


def save_account(state_dir: Path, account: PrivacyAccount) -> None:
    """Save the account durably; StoreError if the disk is full or fails."""
    replace_file(_path(state_dir), [msgspec.json.encode(account)])


def _path(state_dir: Path) -> Path:
    return state_dir / "privacy.json"

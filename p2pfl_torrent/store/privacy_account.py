"""``<state>/privacy.json``: how many updates with noise this peer has released."""

from __future__ import annotations

from pathlib import Path

from p2pfl_torrent.core.decoding import MALFORMED
from p2pfl_torrent.core.privacy.accounting import PrivacyAccount
from p2pfl_torrent.store.checksums import read_checked_json, save_checked_json
from p2pfl_torrent.store.store_errors import StoreError


def load_account(state_dir: Path) -> PrivacyAccount:
    """Load the account; an empty one if there is no file.

    Raises:
        StoreError: the file cannot be read. Starting from zero would understate epsilon.
    """
    path = _path(state_dir)
    try:
        return read_checked_json(path, PrivacyAccount)
    except FileNotFoundError:
        return PrivacyAccount(0, 0.0)
    except (OSError, ValueError, *MALFORMED) as error:
        raise StoreError(
            f"The privacy account {path} cannot be read ({error}): restore it from a backup, or "
            "delete it, after which reports count only the rounds of this run."
        ) from error


def save_account(state_dir: Path, account: PrivacyAccount) -> None:
    """Save the account durably; StoreError if the disk is full or fails."""
    save_checked_json(_path(state_dir), account)


def _path(state_dir: Path) -> Path:
    return state_dir / "privacy.json"

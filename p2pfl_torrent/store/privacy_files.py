"""The files that keep a site from revealing too much after a restart.

``<state>/privacy.json`` says how many updates with noise this peer has released, and
``<state>/secure-sums.json`` for which round it has last drawn secrets.
"""

from pathlib import Path

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED
from p2pfl_torrent.core.privacy.accounting import PrivacyAccount
from p2pfl_torrent.store.checked_files import read_checked_json, save_checked_json
from p2pfl_torrent.store.store_errors import StoreError

ACCOUNT_FILE = "privacy.json"
DEALT_FILE = "secure-sums.json"


def load_account(state_dir: Path) -> PrivacyAccount:
    """Load the account; an empty one if there is no file.

    Raises:
        StoreError: the file cannot be read. Starting from zero would understate epsilon.
    """
    path = state_dir / ACCOUNT_FILE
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
    save_checked_json(state_dir / ACCOUNT_FILE, account)


class _DealtRound(msgspec.Struct):
    swarm: str
    round: int


def load_dealt_round(state_dir: Path, swarm: bytes) -> int:
    """Load the last round with secrets; 0 if there is none for this swarm.

    Raises:
        StoreError: the file cannot be read, so this peer might take part in a round twice.
    """
    path = state_dir / DEALT_FILE
    try:
        stored = read_checked_json(path, _DealtRound)
    except FileNotFoundError:
        return 0
    except (OSError, ValueError, *MALFORMED) as error:
        raise StoreError(
            f"{path} cannot be read ({error}): wait until the other members have finished their "
            "current round, delete the file, and start this peer again."
        ) from error
    return stored.round if stored.swarm == swarm.hex() else 0


def save_dealt_round(state_dir: Path, swarm: bytes, round: int) -> None:
    """Save that round durably; StoreError if the disk is full or fails."""
    save_checked_json(state_dir / DEALT_FILE, _DealtRound(swarm.hex(), round))

"""Keeps bytes for an integration in the state directory, such as the context of a Flower app."""

from contextlib import suppress
from pathlib import Path

from p2pfl_torrent.store import StoreError, load_genesis
from p2pfl_torrent.store.checked_files import read_checked, save_checked


def has_run_with_codec(state_dir: str) -> bool:
    """Whether there is a state directory, and its run began with a ``chunk.compression``."""
    with suppress(StoreError):  # reported when the peer starts
        if state_dir and (stored := load_genesis(Path(state_dir))) is not None:
            return not stored.terms.compression.startswith("none")
    return False


def load_program_state(path: Path) -> bytes | None:
    """Return the saved bytes; None if there are none, and StoreError if they are damaged."""
    try:
        return read_checked(path)
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise StoreError(
            f"{path} cannot be read ({error}): restore it from a backup, or delete it to go on "
            "without what the program has kept between rounds."
        ) from error


def save_program_state(path: Path, data: bytes) -> None:
    """Save the bytes so that they survive a power cut; StoreError if the disk is full or fails."""
    save_checked(path, data)

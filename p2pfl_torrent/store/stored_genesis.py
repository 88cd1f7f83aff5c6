"""``<state>/genesis.json``: the swarm to which a state directory belongs."""

import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.terms.genesis import Genesis, decode_genesis
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.store.database import DATABASE_NAME, QUARANTINED_NAME, has_database
from p2pfl_torrent.store.store_errors import StoreError
from p2pfl_torrent.system.files import read_file, remove


def load_genesis(state_dir: Path) -> Genesis | None:
    """Load the genesis that was saved in this directory; None if there is none.

    Raises:
        StoreError: the file is damaged.
    """
    path = _path(state_dir)
    try:
        return decode_genesis(read_file(path))
    except FileNotFoundError:
        return None
    except (OSError, RemoteProtocolError) as error:
        raise StoreError(
            f"{path} is damaged ({error}): delete {state_dir} except identity.key, and the peer "
            "downloads the current model from its neighbours."
        ) from error


def save_genesis(state_dir: Path, genesis: Genesis) -> None:
    """Save the genesis, unless the file has it already.

    Raises:
        StoreError: the disk is full or fails.
    """
    path, data = _path(state_dir), genesis.encode()
    if not path.exists() or read_file(path) != data:
        replace_file(path, [data])


def has_finished_round(state_dir: Path) -> bool:
    """Whether a directory may hold the result of a round. The store must be closed."""
    checkpoints = {path.name for path in state_dir.glob("checkpoints/*.safetensors")}
    if checkpoints - {"round-0.safetensors"} or (state_dir / QUARANTINED_NAME).exists():
        return True
    if not has_database(state_dir):
        return False
    try:
        with closing(sqlite3.connect(state_dir / DATABASE_NAME)) as db:
            db.execute("PRAGMA locking_mode = EXCLUSIVE")  # as in ``Database``
            return db.execute("SELECT 1 FROM rounds").fetchone() is not None
    except sqlite3.Error:
        return False  # it is damaged, and there is no checkpoint to go on from


def has_genesis(state_dir: Path) -> bool:
    """Whether the peer of a directory has joined or begun a swarm."""
    return _path(state_dir).exists()


def has_begun(state_dir: Path) -> bool:
    """Whether a directory holds a finished round, or the peer's update for round 1."""
    return (state_dir / "published.manifest").exists() or has_finished_round(state_dir)


def last_stored_round(state_dir: Path) -> int | None:
    """Return the last round with a checkpoint; None unless the peer has begun, as in ``has_begun``.

    It opens no file, so the directory need not be locked.
    """
    names = (path.stem.removeprefix("round-") for path in state_dir.glob("checkpoints/round-*"))
    last = max((int(name) for name in names if name.isdecimal()), default=0)
    return last if last or (state_dir / "published.manifest").exists() else None


def seconds_in_swarm(state_dir: Path) -> float:
    """Return the time from joining to the last checkpoint; 0 if that is not known."""
    with suppress(OSError):
        return (state_dir / "checkpoints").stat().st_mtime - _path(state_dir).stat().st_mtime
    return 0.0


def holds_open_run(state_dir: Path) -> bool:
    """Whether a directory holds a run that has begun, and that admits everybody."""
    with suppress(StoreError):  # a damaged file is reported when the peer starts
        if (genesis := load_genesis(state_dir)) is not None:
            return genesis.terms.admission.policy == "open" and has_begun(state_dir)
    return False


def delete_swarm(state_dir: Path) -> None:
    """Delete all files that belong to a swarm. The store must be closed."""
    names = (
        "chunks.sqlite*",
        "published.manifest",
        "updates/*",
        "checkpoints/*",
        "patches/*",
        "unsent/checkpoints/*",
        "carried/checkpoints/*",
        "controls/checkpoints/*",
        "statistics/checkpoints/*",
        "changes/checkpoints/*",
        "remainder/checkpoints/*",
        "open-round/checkpoints/*",
        "sums/*",
        "record.log",
        "members.json",
        "absences.json",
        "plan.json",
        "losses.json",
        "model.json",
        "genesis.json",
        "defaults.json",
        "unscaled.json",
    )
    for pattern in names:
        for path in state_dir.glob(pattern):
            remove(path)


def _path(state_dir: Path) -> Path:
    return state_dir / "genesis.json"

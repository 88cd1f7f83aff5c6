"""The format versions of a state directory, and the migrations between them.

The version is stored in ``chunks.sqlite``. To change a table, add a migration with the next
number; never change a released one. If other files of the directory change so that older versions
cannot read them, add an empty migration: older versions then refuse the directory instead of
reporting damaged files.
"""

import sqlite3
from collections.abc import Callable, Mapping
from pathlib import Path

from p2pfl_torrent.store.store_errors import StoreError


def _create_tables(db: sqlite3.Connection) -> None:
    for columns in (
        "swarm (id BLOB PRIMARY KEY)",
        "manifests (id BLOB PRIMARY KEY, round INTEGER NOT NULL, owner TEXT NOT NULL,"
        " encoded BLOB NOT NULL)",
        "chunks (manifest BLOB NOT NULL REFERENCES manifests ON DELETE CASCADE,"
        " chunk INTEGER NOT NULL, size INTEGER NOT NULL, source TEXT NOT NULL,"
        " PRIMARY KEY (manifest, chunk))",
        "counted (manifest BLOB PRIMARY KEY, round INTEGER NOT NULL)",
        "rounds (round INTEGER PRIMARY KEY, closed_by TEXT NOT NULL, model_hash BLOB NOT NULL,"
        " report BLOB NOT NULL)",
    ):
        db.execute(f"CREATE TABLE {columns}")


def _keep_tables(db: sqlite3.Connection) -> None:
    """Change nothing: only the other files, or the stored manifests, may have a new form."""


MIGRATIONS: Mapping[int, Callable[[sqlite3.Connection], None]] = {
    2: _create_tables,
    3: _keep_tables,  # manifests of averages, and new terms in the genesis
    4: _keep_tables,  # seals, which a peer that ignored them could contradict
}
"""The migration to each version from the one before. The first creates all tables."""


def check_version(version: int, state_dir: Path) -> None:
    """Check that this version of the program can use a state directory; 0 is a new directory.

    Raises:
        StoreError: it was written by a newer version, or before the first release.
    """
    if version > max(MIGRATIONS):
        raise StoreError(
            f"{state_dir} was written by a newer version of p2pfl-torrent (format {version}; this "
            f"one reads up to {max(MIGRATIONS)}): update p2pfl-torrent."
        )
    if 0 < version < min(MIGRATIONS):
        raise StoreError(
            f"{state_dir} was written before the first release of p2pfl-torrent and can no longer "
            "be read: give this peer a new state_dir."
        )


def upgrade(db: sqlite3.Connection, version: int) -> None:
    """Upgrade a database to the latest version, in the caller's transaction."""
    for number, step in sorted(MIGRATIONS.items()):
        if number > version:
            step(db)
            db.execute(f"PRAGMA user_version = {number}")

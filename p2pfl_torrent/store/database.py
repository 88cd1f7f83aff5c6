"""``chunks.sqlite``: the index of a peer's updates and rounds.

Statements are queued and executed in order by the next transaction. If the disk is full they stay
queued, so nothing is lost while the process runs.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from p2pfl_torrent.store.migrations import check_version, upgrade
from p2pfl_torrent.store.store_errors import DamagedError, StoreError, storage_error
from p2pfl_torrent.system.files import open_file, remove, replace

DATABASE_NAME = "chunks.sqlite"
QUARANTINED_NAME = "chunks.sqlite.damaged"

# SQLite waits for the disk when it moves its log into the database. While chunks of a large model
# are written, that stops the network's thread for up to a second, so it is put off.
USUAL_LOG_PAGES = 1000  # of 4 kB; SQLite's default
MAX_LOG_PAGES = 16_000


class Database:
    """The database of one state directory; created if it does not exist.

    Raises:
        DamagedError: the file is not a database, or it is damaged.
        StoreError: the file cannot be used, or belongs to another swarm.
    """

    def __init__(self, state_dir: Path, swarm: bytes) -> None:
        self._path = state_dir / DATABASE_NAME
        self._queue: list[tuple[str, tuple[object, ...]]] = []
        self._ends_round = False  # whether the queue has the row of a finished round
        # SQLite would create a file that all can read. Its log gets the mode of this file.
        with suppress(OSError):  # it exists, or SQLite reports the problem
            open_file(self._path, "x").close()
        try:
            # isolation_level=None: this class begins and ends all transactions itself.
            self._db = sqlite3.connect(self._path, check_same_thread=False, isolation_level=None)
        except sqlite3.Error as error:
            raise storage_error(self._path, error) from error
        try:
            self._open(state_dir, swarm)
        except sqlite3.Error as error:
            self._db.close()
            raise self._to_store_error(error) from error
        except BaseException:
            self._db.close()
            raise

    def _open(self, state_dir: Path, swarm: bytes) -> None:
        db = self._db
        # Only one process uses the directory, so WAL needs no shared memory, which some network
        # drives do not support.
        db.execute("PRAGMA locking_mode = EXCLUSIVE")
        db.execute("PRAGMA journal_mode = WAL")
        _configure_commits(db, ends_round=False)
        db.execute("PRAGMA fullfsync = ON")  # macOS's fsync leaves data in the drive's cache
        _check_integrity(db)
        version = _version(db)
        check_version(version, state_dir)
        with self._transaction():  # so that a kill cannot leave a new version without its swarm id
            upgrade(db, version)
            if not version:
                db.execute("INSERT INTO swarm VALUES (?)", (swarm,))
            _check_swarm(state_dir, db, swarm)
        db.execute("PRAGMA foreign_keys = ON")

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """Run the statements of the block in one transaction. An error rolls it back."""
        self._db.execute("BEGIN")
        try:
            yield
            self._db.execute("COMMIT")
        except BaseException:
            if self._db.in_transaction:  # SQLite may have ended it when the disk was full
                self._db.execute("ROLLBACK")
            raise

    def _to_store_error(self, error: sqlite3.Error) -> StoreError:
        """Convert an SQLite error.

        An OperationalError means a problem with the disk, any other error damaged content.
        """
        if isinstance(error, sqlite3.DatabaseError) and not isinstance(
            error, sqlite3.OperationalError
        ):
            return DamagedError(
                f"{self._path} is damaged ({error}): start this peer again while another member "
                "runs, and it takes the current model from there."
            )
        return storage_error(self._path, error)

    def query(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        """Execute a query. Queued statements have no effect on its result yet."""
        try:
            return self._db.execute(statement, values).fetchall()
        except sqlite3.Error as error:
            raise self._to_store_error(error) from error

    def enqueue(self, statement: str, *values: object) -> None:
        """Queue a statement for the next transaction. It must be safe to execute it twice."""
        self._queue.append((statement, values))

    def flush(self) -> None:
        """Execute all queued statements in one transaction.

        Raises:
            DiskFullError: the disk is full. The statements stay queued.
            StoreError: the disk fails, or the database is damaged.
        """
        if not self._queue:
            return
        try:
            if self._ends_round:
                _configure_commits(self._db, ends_round=True)
            with self._transaction():
                for statement, values in self._queue:
                    self._db.execute(statement, values)
            if self._ends_round:
                _configure_commits(self._db, ends_round=False)
        except sqlite3.Error as error:
            raise self._to_store_error(error) from error
        self._queue.clear()
        self._ends_round = False

    def end_round(self) -> None:
        """Make the next successful transaction survive a power cut, with all earlier ones."""
        self._ends_round = True

    def close(self) -> None:
        """Close the files. Queued statements are lost."""
        self._db.close()


def _configure_commits(db: sqlite3.Connection, *, ends_round: bool) -> None:
    """Let commits wait for the disk only at the end of a round."""
    db.execute(f"PRAGMA synchronous = {'FULL' if ends_round else 'NORMAL'}")
    db.execute(f"PRAGMA wal_autocheckpoint = {USUAL_LOG_PAGES if ends_round else MAX_LOG_PAGES}")


def _version(db: sqlite3.Connection) -> int:
    (version,) = db.execute("PRAGMA user_version").fetchone()
    return int(version)


def _check_integrity(db: sqlite3.Connection) -> None:
    """Raise DatabaseError if a database is damaged."""
    [(found,), *_] = db.execute("PRAGMA quick_check(1)").fetchall()
    if found != "ok":
        raise sqlite3.DatabaseError(" ".join(found.split()))


def _check_swarm(state_dir: Path, db: sqlite3.Connection, swarm: bytes) -> None:
    """Raise StoreError if a database belongs to another swarm."""
    row = db.execute("SELECT id FROM swarm").fetchone()
    if row is None or row[0] != swarm:
        raise StoreError(
            f"{state_dir} holds the state of another swarm or an earlier run: give this peer a "
            "new state_dir, and copy identity.key into it to keep its PeerId."
        )


def has_database(state_dir: Path) -> bool:
    """Whether a state directory has a database."""
    return (state_dir / DATABASE_NAME).exists()


def check_format(state_dir: Path) -> None:
    """Refuse a state directory written by a newer version, whose other files may differ as well.

    Raises:
        StoreError: a newer version has written it.
    """
    if has_database(state_dir):
        path = state_dir / DATABASE_NAME  # locked while a peer runs, which has checked it
        with suppress(sqlite3.Error), closing(sqlite3.connect(path, timeout=0)) as db:
            check_version(_version(db), state_dir)  # damage is detected when it is opened


def recorded_hash(state_dir: Path, round: int) -> bytes | None:
    """Return the hash of a round's model; None if it is unknown, or a peer is running."""
    if has_database(state_dir):
        path = state_dir / DATABASE_NAME
        with suppress(sqlite3.Error), closing(sqlite3.connect(path, timeout=0)) as db:
            for (found,) in db.execute("SELECT model_hash FROM rounds WHERE round = ?", (round,)):
                return bytes(found)
    return None


def quarantine(state_dir: Path) -> None:
    """Rename a damaged database, so that a new one can be created.

    The damaged file is deleted when the next round is finished.
    """
    path = state_dir / DATABASE_NAME
    for suffix in ("-wal", "-shm"):  # SQLite's files beside the database
        remove(path.with_name(path.name + suffix))
    replace(path, state_dir / QUARANTINED_NAME)

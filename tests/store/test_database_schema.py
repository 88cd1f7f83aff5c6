"""State directories of all released versions can be opened, and newer ones are refused."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from p2pfl_torrent.store import StoreError, check_format
from p2pfl_torrent.store.database import Database
from p2pfl_torrent.store.migrations import MIGRATIONS
from tests.compatibility.archives import FORMATS, unpack

SWARM = b"\x01" * 32
LATEST = max(MIGRATIONS)


def opened(state_dir: Path) -> closing[Database]:
    return closing(Database(state_dir, SWARM))


def version(state_dir: Path) -> int:
    with closing(sqlite3.connect(state_dir / "chunks.sqlite")) as db:
        return int(db.execute("PRAGMA user_version").fetchone()[0])


def add_hosts(db: sqlite3.Connection) -> None:
    db.execute("ALTER TABLE rounds ADD COLUMN host TEXT NOT NULL DEFAULT 'unknown'")


def fail_halfway(db: sqlite3.Connection) -> None:
    add_hosts(db)
    db.execute("SELECT * FROM nowhere")


@pytest.fixture
def finished(tmp_path: Path) -> Path:
    """A state directory of the latest version with a finished round."""
    with opened(tmp_path) as database:
        database.enqueue("INSERT INTO rounds VALUES (1, 'complete', x'aa', x'7b7d')")
        database.flush()
    return tmp_path


def test_a_migration_keeps_the_data(finished: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(MIGRATIONS, LATEST + 1, add_hosts)
    for _ in range(2):
        with opened(finished) as database:
            [row] = database.query("SELECT round, closed_by, host FROM rounds")
        assert row == (1, "complete", "unknown")
        assert version(finished) == LATEST + 1


def test_a_failed_migration_changes_nothing(
    finished: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setitem(MIGRATIONS, LATEST + 1, add_hosts)
        patch.setitem(MIGRATIONS, LATEST + 2, fail_halfway)
        with pytest.raises(StoreError):
            Database(finished, SWARM)
    assert version(finished) == LATEST
    with opened(finished) as database:
        assert database.query("SELECT * FROM rounds") == [(1, "complete", b"\xaa", b"{}")]


@pytest.mark.parametrize(
    ("other", "why"),
    [
        (LATEST + 1, f"newer version .*format {LATEST + 1}; .* up to {LATEST}.*: update p2pfl"),
        (1, "before the first release .*: give this peer a new state_dir"),
    ],
)
def test_unsupported_versions_are_refused(finished: Path, other: int, why: str) -> None:
    with closing(sqlite3.connect(finished / "chunks.sqlite")) as db:
        db.execute(f"PRAGMA user_version = {other}")
    for use in (check_format, lambda folder: Database(folder, SWARM)):
        with pytest.raises(StoreError, match=why):
            use(finished)
    assert version(finished) == other


def test_every_version_has_a_recorded_directory(tmp_path: Path) -> None:
    recorded = {}
    for folder in FORMATS:
        if folder.name.count("-") > 1:
            continue  # further recordings of a version, by the release in the name
        state_dir = unpack(folder / "plain.tar.xz", tmp_path / folder.name) / "1" / "state"
        recorded[folder.name] = version(state_dir)
    assert recorded == {f"format-{number}": number for number in MIGRATIONS}

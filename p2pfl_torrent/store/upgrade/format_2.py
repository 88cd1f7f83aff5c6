"""Upgrades the state directory of a swarm in the mode ``reduce`` from format 2.

In that format, a round had two exchanges with half the time each, and everything on disk counted
exchanges. The upgrade keeps the model of the last whole round, and deletes all updates. All peers
derive the same new genesis from the old one, so they remain one swarm.
"""

import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from msgspec.structs import replace

from p2pfl_torrent.core.terms.genesis import Genesis, Terms
from p2pfl_torrent.core.terms.run_rules import RunRules
from p2pfl_torrent.store.database import DATABASE_NAME, has_database, quarantine
from p2pfl_torrent.store.store_errors import storage_error
from p2pfl_torrent.store.stored_genesis import save_genesis
from p2pfl_torrent.store.update_store import PUBLISHED
from p2pfl_torrent.system import files

RULES = RunRules(is_even=False, coarse_cut=0, has_thresholds=False)


def upgrade_genesis(genesis: Genesis, terms_by: Callable[[RunRules], Terms]) -> Genesis:
    """Return the genesis in today's form.

    Args:
        terms_by: returns this peer's terms under some rules, for the layout and the new terms.
    """
    old = genesis.terms
    if old.mode != "reduce" or old.collect_share:
        return genesis
    configured = terms_by(RULES)
    rounds = replace(
        old.rounds, total=old.rounds.total // 2, exchange_timeout=2 * old.rounds.exchange_timeout
    )
    terms = replace(
        old, rounds=rounds, layout=configured.layout, collect_share=configured.collect_share
    )
    return replace(genesis, terms=terms)


def upgrade_directory(state_dir: Path, old: Genesis, new: Genesis) -> None:
    """Upgrade the files. The genesis is written last, so a killed upgrade is simply repeated.

    Raises:
        StoreError: the disk is full or fails.
    """
    try:
        if has_database(state_dir):
            _upgrade_rounds(state_dir, old, new)
    except (OSError, sqlite3.OperationalError) as error:
        raise storage_error(state_dir, error) from error
    except sqlite3.DatabaseError:  # damaged: the peer takes the model from another member
        quarantine(state_dir)
    files.remove(state_dir / PUBLISHED)
    save_genesis(state_dir, new)


def _upgrade_rounds(state_dir: Path, old: Genesis, new: Genesis) -> None:
    folder = state_dir / "checkpoints"
    kept = folder / "upgraded.safetensors"
    with closing(sqlite3.connect(state_dir / DATABASE_NAME)) as db:
        if db.execute("SELECT id FROM swarm").fetchone() == (old.swarm_id,):
            last = folder / f"round-{_last_round(db) // 2 * 2}.safetensors"
            if last.exists():
                files.replace(last, kept)
                files.sync_directory(folder)
            with db:
                _renumber_rounds(db)
                db.execute("UPDATE swarm SET id = ?", (new.swarm_id,))
        round = _last_round(db)
    if kept.exists():
        for path in folder.glob("round-*"):
            files.remove(path)
        files.replace(kept, folder / f"round-{round}.safetensors")
        files.sync_directory(folder)


def _last_round(db: sqlite3.Connection) -> int:
    return int(db.execute("SELECT coalesce(max(round), 0) FROM rounds").fetchone()[0])


def _renumber_rounds(db: sqlite3.Connection) -> None:
    rounds = db.execute("SELECT * FROM rounds WHERE round % 2 = 0").fetchall()
    for table in ("chunks", "manifests", "counted", "rounds"):
        db.execute(f"DELETE FROM {table}")
    db.executemany("INSERT INTO rounds VALUES (? / 2, ?, ?, ?)", rounds)

"""Lets a stored run keep the defaults with which it began, whatever they are today.

The mode, the overlay and the codec need nothing here: ``auto`` adopts those of any swarm.
"""

from pathlib import Path
from typing import Any

from p2pfl_torrent.core.model.tensors import FROZEN_HASH
from p2pfl_torrent.core.terms.genesis import Terms
from p2pfl_torrent.core.terms.meanings import OF_ADAPTER
from p2pfl_torrent.core.terms.run_rules import RunRules, kept_join_timeout
from p2pfl_torrent.store.restart_files import load_defaults


def defaults_of_run(state_dir: Path, terms: Terms) -> dict[str, Any]:
    """Return by their dotted keys the defaults of the stored run, which has these terms."""
    recorded = load_defaults(state_dir)
    defaults = _unrecorded_defaults(terms) if recorded is None else recorded
    if (kept := kept_join_timeout(terms)) is not None:
        defaults["federate.join_timeout"] = kept
    return defaults


def schedule_rules(state_dir: Path) -> RunRules:
    """Return the rules by which the stored run divides a trainer's steps into rounds.

    A run without recorded defaults began with a round for each epoch.
    """
    return RunRules(may_stop_trainer=not records_defaults(state_dir))


def records_defaults(state_dir: Path) -> bool:
    """Whether the stored run has recorded its defaults, as runs do since 0.4."""
    return load_defaults(state_dir) is not None


def _unrecorded_defaults(terms: Terms) -> dict[str, Any]:
    subjects = dict(terms.compared)
    compares_frozen = FROZEN_HASH in subjects or any(OF_ADAPTER in each for each in subjects)
    return {
        "chunk.frozen": "compare" if compares_frozen else "send",
        "chunk.norm_policy": "average",
        "federate.secure_absent": -1,
        "federate.start_weights": "first",
    }

"""Lets a stored run keep the defaults with which it began, whatever they are today.

The mode, the overlay and the codec need nothing here: ``auto`` adopts those of any swarm.
"""

from __future__ import annotations

from operator import attrgetter

from msgspec.structs import replace

from p2pfl_torrent.config.open_keys import (
    FROZEN,
    JOIN_TIMEOUT,
    KEPT_KEYS,
    NORM_KEY,
    SECURE_ABSENT,
    START_WEIGHTS,
    Settings,
    fill,
)
from p2pfl_torrent.config.sections import Config, Sections
from p2pfl_torrent.core.model.tensors import FROZEN_HASH
from p2pfl_torrent.core.terms.genesis import Terms
from p2pfl_torrent.core.terms.meanings import OF_ADAPTER

SHORT_JOIN_TIMEOUT = 120.0  # seconds; what runs from before 0.4 may have by default


def defaults_in_use(config: Sections) -> Settings:
    """Return the values that a new run records: those of ``KEPT_KEYS`` that were not set."""
    return {key: attrgetter(key)(config) for key in KEPT_KEYS if key not in config._origin.given}


def with_defaults_of_run(config: Config, terms: Terms, recorded: Settings | None) -> Config:
    """Return the configuration with a stored run's values for the keys that are not set.

    Args:
        recorded: that run's ``defaults_in_use``; None for a run from before 0.4, which has none.
    """
    defaults = dict(_unrecorded_defaults(terms) if recorded is None else recorded)
    if terms.rounds.join_timeout == SHORT_JOIN_TIMEOUT:
        defaults[JOIN_TIMEOUT] = SHORT_JOIN_TIMEOUT
    return fill(config, defaults)


def _unrecorded_defaults(terms: Terms) -> Settings:
    subjects = dict(terms.compared)
    compares_frozen = FROZEN_HASH in subjects or any(OF_ADAPTER in each for each in subjects)
    return {
        FROZEN: "compare" if compares_frozen else "send",
        NORM_KEY: "average",
        SECURE_ABSENT: -1,
        START_WEIGHTS: "first",
    }


def adopt_join_timeout(config: Sections, ours: Terms, theirs: Terms) -> Terms:
    """Return our terms with the ``join_timeout`` that a stored run has kept, unless ours is set.

    So a site that has stored nothing can join that run with the same program as its members.
    """
    if JOIN_TIMEOUT in config._origin.given or theirs.rounds.join_timeout != SHORT_JOIN_TIMEOUT:
        return ours
    return replace(ours, rounds=replace(ours.rounds, join_timeout=SHORT_JOIN_TIMEOUT))

"""Reads from a state directory the settings with which its run began.

They replace today's defaults. For example, a run that admits everybody goes on, although swarms
are closed by default.
"""

from contextlib import suppress
from pathlib import Path

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.open_keys import defaults_in_use, fill
from p2pfl_torrent.config.swarm_secret import SECRET_VARIABLE, users_secret_in_variable
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.parsing.user_input import normalize_name
from p2pfl_torrent.core.program.step_plan import StepPlan
from p2pfl_torrent.core.terms.genesis import Terms
from p2pfl_torrent.core.terms.run_rules import NEW_RUN, RunRules
from p2pfl_torrent.store import StoreError, load_genesis
from p2pfl_torrent.store.restart_files import load_plans
from p2pfl_torrent.store.stored_genesis import holds_open_run
from p2pfl_torrent.store.upgrade.defaults import defaults_of_run, schedule_rules

IS_OPEN = (
    "This run began as an open swarm, and stays open: anybody who reaches a site can join it and "
    "copy the model. A new site needs security.admission: open. To close the swarm, go on in a new "
    "run (storage.previous_dir)."
)


def stored_terms(config: PeerConfig) -> Terms | None:
    """Return the terms of the run in ``storage.state_dir``; None unless it has this swarm's."""
    with suppress(StoreError):  # reported when the peer starts
        genesis = load_genesis(Path(config.storage.state_dir)) if config.storage.state_dir else None
        if genesis is not None and normalize_name(genesis.terms.name) == config.swarm.name:
            return genesis.terms
    return None


def with_stored_settings(config: PeerConfig) -> PeerConfig:
    """Return the configuration with the stored run's values for the keys that are not set."""
    if (terms := stored_terms(config)) is None:
        return config
    return fill(config, defaults_of_run(Path(config.storage.state_dir), terms))


def stored_plan(config: PeerConfig) -> StepPlan | None:
    """Return how the site has divided the steps of the run in ``storage.state_dir``, if any."""
    plans = load_plans(Path(config.storage.state_dir)) if stored_terms(config) else None
    return None if plans is None else plans.current


def is_open(config: PeerConfig, key: str) -> bool:
    """Whether neither the user nor a stored run has decided one of ``KEPT_KEYS``."""
    if key not in defaults_in_use(config):
        return False
    terms = stored_terms(config)
    return terms is None or key not in defaults_of_run(Path(config.storage.state_dir), terms)


def stored_schedule_rules(config: PeerConfig) -> RunRules:
    """Return the rules by which the run in ``storage.state_dir``, or a new one, divides steps."""
    if stored_terms(config) is None:
        return NEW_RUN
    return schedule_rules(Path(config.storage.state_dir))


def continues_open_run(config: PeerConfig) -> bool:
    """Whether a configuration has the default admission, and its state directory an open run."""
    state_dir = config.storage.state_dir
    is_default = config.security.admission == "secret"
    return is_default and bool(state_dir) and holds_open_run(Path(state_dir))


def with_stored_admission(config: PeerConfig) -> PeerConfig:
    """Return the configuration with which a site continues its stored run.

    Raises:
        ConfigError: the user has set a secret, which an open run cannot have.
    """
    if not continues_open_run(config):
        return config
    if config.security.secret or users_secret_in_variable():
        source = "security.secret" if config.security.secret else SECRET_VARIABLE
        raise ConfigError(
            f"{config.storage.state_dir} holds an open run, which {source} cannot close: remove "
            "that setting to finish the run, or go on in a new run (storage.previous_dir)."
        )
    return config.with_values(security__admission="open")

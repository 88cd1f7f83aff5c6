"""Lets a stored run that admits everybody go on, although swarms are closed by default."""

from __future__ import annotations

from pathlib import Path

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.store.stored_genesis import holds_open_run

IS_OPEN = (
    "This run began as an open swarm, and stays open: anybody who reaches a site can join it and "
    "copy the model. A new site needs security.admission: open. To close the swarm, go on in a new "
    "run (storage.previous_dir)."
)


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
    if config.security.secret:
        raise ConfigError(
            f"{config.storage.state_dir} holds an open run, which security.secret cannot close: "
            "remove that key to finish the run, or go on in a new run (storage.previous_dir)."
        )
    return config.with_values(security__admission="open")

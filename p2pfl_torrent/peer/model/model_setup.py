"""Checks a peer's model and arguments once, when the peer is created."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.errors import ConfigError, P2PFLError, quoted, shorten
from p2pfl_torrent.learning.state import (
    Module,
)
from p2pfl_torrent.learning.wrappers import OPACUS_PREFIX, without_opacus
from p2pfl_torrent.store import StoreError, load_genesis
from p2pfl_torrent.store.stored_model import load_spec

PRUNED = (
    "AdaLoRA prunes the ranks that matter least on this site's data, so each site prunes others, "
    "and undoes a part of every average. The sites may save different models. Use LoRA instead."
)


@contextmanager
def explained(model: object) -> Iterator[None]:
    """Raise ConfigError if this is no model, or if the block fails to read it."""
    if not isinstance(model, Module):
        raise ConfigError(f"The model is {quoted(model)}: it must be a torch.nn.Module.")
    try:
        yield
    except P2PFLError:
        raise
    except Exception as error:  # a module's state_dict() may return anything
        raise ConfigError(
            f"This {type(model).__name__} cannot be exchanged ({type(error).__name__}: "
            f"{shorten(str(error))}): give the module inside that holds the weights."
        ) from error


def stored_ties(config: PeerConfig) -> tuple[tuple[str, str], ...]:
    with suppress(StoreError):  # the peer writes the file again
        if config.storage.state_dir and (stored := load_spec(Path(config.storage.state_dir))):
            return stored.aliases
    return ()


def exchanged_module(config: PeerConfig, model: Module) -> Module:
    """Return the model without the wrapper of Opacus, unless a stored run has it in its names."""
    inner = without_opacus(model, [*config.chunk.include, *config.chunk.exclude])
    if inner is not model and config.storage.state_dir:
        with suppress(StoreError):  # reported when the peer starts
            stored = load_genesis(Path(config.storage.state_dir))
            if stored is not None and f'"{OPACUS_PREFIX}' in stored.terms.model:
                return model
    return inner

"""Checks a peer's model and arguments once, when the peer is created."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pfl_torrent.config import ChunkSection, PeerConfig
from p2pfl_torrent.core.errors import ConfigError, P2PFLError, quoted, shorten
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.learning.adapter_settings import adapter_kinds
from p2pfl_torrent.learning.optimizers import Optimizers
from p2pfl_torrent.learning.state import (
    Module,
    forgotten_names,
    local_names,
)
from p2pfl_torrent.learning.wrappers import OPACUS_PREFIX, without_opacus
from p2pfl_torrent.peer.model.optimizer_checks import (
    kept_weights_warnings,
    optimizer_warnings,
)
from p2pfl_torrent.peer.outputs.user_warnings import warn_user
from p2pfl_torrent.store import StoreError, load_genesis
from p2pfl_torrent.store.stored_model import load_spec
from p2pfl_torrent.wording import some_of

PRUNED = (
    "AdaLoRA prunes the ranks that matter least on this site's data, so each site prunes others, "
    "and undoes a part of every average. The sites may save different models. Use LoRA instead."
)


def check_arguments(
    config: PeerConfig, optimizer: object, calibration: object, controls: object
) -> None:
    """Raise ConfigError if the configuration requires an argument of `Peer` that is None."""
    aggregator = config.federate.aggregator
    if make_aggregator(aggregator).has_controls != (controls is not None):
        raise ConfigError(
            f"federate.aggregator is {aggregator}: with scaffold, and only with it, pass "
            "controls=Scaffold(model, optimizer)."
        )
    if config.federate.on_merge == "reset" and optimizer is None:
        raise ConfigError("federate.on_merge is reset: pass your optimizer, as optimizer=...")
    if config.chunk.norm_policy == "recalibrate" and calibration is None:
        raise ConfigError("chunk.norm_policy is recalibrate: pass batches, as calibration=...")
    if config.privacy.max_epsilon and not config.storage.state_dir:
        raise ConfigError(
            "privacy.max_epsilon is set, but without a lasting account each start would spend "
            "that budget again: set state_dir."
        )


def warn_of_left_out(model: Module, spec: ModelSpec, chunk: ChunkSection) -> None:
    """Warn if the settings leave out other tensors than the user will expect."""
    policy = chunk.norm_policy
    if names := forgotten_names(model, spec, chunk.include, chunk.exclude, policy):
        warn_user(
            f"chunk.include leaves out {some_of(names)}, which this site trains, so the sites' "
            "models will differ. Use chunk.frozen: compare instead, or confirm this in "
            "chunk.exclude."
        )
    local = local_names(model, policy)
    if sent := [tensor.name for tensor in spec.tensors if tensor.name in local]:
        warn_user(
            f"This run has exchanged {some_of(sent)} from its start, and goes on doing so "
            f"despite chunk.norm_policy: {policy}. To keep them at the sites, start a new run."
        )
    if policy == "local" and not local:
        warn_user(
            "chunk.norm_policy is local, but no layer with tensors is known as a norm layer, "
            "so all are exchanged. List those that must stay here in chunk.exclude."
        )


def warn_of_training(
    config: PeerConfig, model: Module, spec: ModelSpec, optimizer: Optimizers | None
) -> None:
    """Warn of optimizers and adapters that would undo a part of each average."""
    if optimizer is not None:
        for warning in optimizer_warnings(config, optimizer, model, spec):
            warn_user(warning)
    for warning in kept_weights_warnings(config, optimizer, model):
        warn_user(warning)
    if config.bittorrent.enable and "ADALORA" in adapter_kinds(model):
        warn_user(PRUNED)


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
    """Return the pairs of tied tensors that the state directory lists, if there is one."""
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

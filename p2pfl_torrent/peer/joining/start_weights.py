"""Decides whose weights a swarm begins with: ``federate.start_weights``, or a previous run."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from p2pfl_torrent.config import PeerConfig, SiteNames
from p2pfl_torrent.core.errors import ConfigError, JoinError
from p2pfl_torrent.core.model.chunking_by_architecture import Architecture
from p2pfl_torrent.core.model.shared_metrics import BEST_ROUND, BEST_VALUE, MEANS
from p2pfl_torrent.core.model.tensors import Array, ModelSpec, model_hash
from p2pfl_torrent.core.terms.genesis import Genesis, PreviousRun
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.peer.joining.swarm_setup import SwarmSetup
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.node.site_key import existing_key
from p2pfl_torrent.peer.outputs.user_warnings import warn_user
from p2pfl_torrent.store import StoreError, load_genesis
from p2pfl_torrent.store.checkpoints import checkpoint_files
from p2pfl_torrent.store.previous_run import (
    USE_FRESH,
    doubtful_round,
    inherit_records,
    previous_models,
)
from p2pfl_torrent.store.unshared_tensors import Unshared, load_unshared
from p2pfl_torrent.wording import some_of

SENT_IN_CLEAR = (
    "This peer starts the swarm, so the others get its weights and buffers without masks or noise, "
    "with all that these have learned from your data. To send none, give every site the same "
    "weights, and set federate.start_weights: same."
)

Heir = tuple[ModelSpec, Architecture, dict[str, Array]]
"""A newcomer's model and weights, with the frozen tensors that a swarm has inherited."""


def continues_model(config: PeerConfig) -> bool:
    """Whether the run starts from the model of a previous run in which this site took part."""
    return bool(config.storage.previous_dir) and not config.storage.fresh


def continue_previous_run(
    config: PeerConfig, spec: ModelSpec, weights: dict[str, Array]
) -> dict[str, Array]:
    """Return the weights to begin with: the last ones in ``storage.previous_dir``, if it is set.

    Raises:
        P2PFLError: there is no such model, or it is not this program's.
    """
    previous, before = config.storage.previous_dir, config.storage.before_round
    if not _brings_previous_model(config):
        return weights
    existing_key(config)  # its error explains a wrong working directory
    _, stored, arrays = next(previous_models(Path(previous), before))
    if not before and (round := doubtful_round(Path(previous))):
        warn_user(
            f"This run starts from the previous run's last model, which round {round} may have "
            "ruined, and not from the program's weights. To go back, set this run's files and "
            f"state directories aside, and use `p2pfl-torrent next --before-round {round}`."
        )
    kept = {tensor.name: tensor for tensor in stored.tensors}
    kept |= {alias: replace(kept[name], name=alias) for alias, name in stored.aliases}
    ours = [tensor for tensor in spec.tensors if tensor.name in weights]
    changed = [tensor.name for tensor in ours if kept.get(tensor.name, tensor) != tensor]
    new = [tensor.name for tensor in ours if tensor.name not in kept]
    if changed or len(new) == len(ours):
        raise ConfigError(
            f"The model differs from that of the previous run in {some_of(changed or new)}, so it "
            f"cannot start from {previous}. {_how_to_change_model(config)}"
        )
    if new:
        warn_user(
            f"The previous run has not exchanged {some_of(new)}, so the program's values are used."
        )
    return {name: arrays.get(name, array) for name, array in weights.items()}


def check_previous_base(config: PeerConfig, changes: Callable[[Unshared], Iterable[str]]) -> None:
    """Raise ConfigError if the previous run's weights belong to another base than this model's.

    With ``chunk.frozen: local``, the user has allowed other bases, and only gets a warning.

    Args:
        changes: describes what differs from that run, among what it has not exchanged.
    """
    storage = config.storage
    if not continues_model(config) or _has_start_weights(Path(storage.state_dir)):
        return
    try:
        previous = load_unshared(Path(storage.previous_dir))
    except StoreError:  # the run can begin without that file
        return
    if previous is None or not (found := list(changes(previous))):
        return
    message = (
        f"The model differs from that of the previous run: {'; '.join(found)}. That run's weights "
        "may not fit it: an adapter that was merged into the base counts twice. "
        f"{_how_to_change_model(config)}"
    )
    if config.chunk.frozen != "local":
        raise ConfigError(f"{message} To load them all the same, set chunk.frozen: local.")
    warn_user(message)


def _how_to_change_model(config: PeerConfig) -> str:
    """Return the steps that begin a run with another model, and keep the key and epsilon."""
    return (
        f"Use the same model as in that run. Or, to change it, {USE_FRESH}. Your program can load "
        f'the weights that still fit from `p2pfl-torrent export "{config.storage.previous_dir}" '
        "old.safetensors`."
    )


def link_previous_run(config: PeerConfig) -> PreviousRun | None:
    """Take over the records behind ``continue_previous_run``, and return ``Genesis.previous``."""
    if not _brings_previous_model(config):
        return None
    storage = config.storage
    return inherit_records(
        Path(storage.previous_dir), Path(storage.state_dir), storage.before_round
    )


def _brings_previous_model(config: PeerConfig) -> bool:
    if not continues_model(config) or config.swarm.newcomer:
        return False
    return not _has_start_weights(Path(config.storage.state_dir))


def _has_start_weights(state_dir: Path) -> bool:
    """Whether a round of this run is finished. The database may be in use, so it is not opened."""
    return state_dir.is_dir() and any(checkpoint_files(state_dir))


def start_weights_error(local: LocalPeer, genesis: Genesis, setup: SwarmSetup) -> JoinError | None:
    """Return the error if all peers must bring the same weights, and this peer's are others."""
    config = local.config
    if genesis.terms.start_weights != "same" or config.swarm.newcomer or _is_stored(local, genesis):
        return None
    if setup.start.hash.hex() == genesis.initial_hash:
        return None
    creator = SiteNames(config).of(genesis.creator)
    if not continues_model(config):
        return JoinError(
            f"federate.start_weights is same, but the model's weights differ from those of "
            f"{creator}, which started the swarm: load the same file at every site, or "
            "build the model after the same torch.manual_seed. The swarm keeps the weights with "
            "which it was started: docs/how-to/privacy.md says how to replace wrong ones."
        )
    rounds, brought = (
        [],
        {tensor.name for tensor in setup.model.tensors} - {MEANS, BEST_VALUE, BEST_ROUND},
    )
    for round, _, arrays in previous_models(
        Path(config.storage.previous_dir), config.storage.before_round
    ):
        rounds.append(round)
        state = {
            name: arrays.get(name, array) if name in brought else array
            for name, array in setup.start.weights.items()
        }
        if model_hash(setup.spec, state).hex() == genesis.initial_hash:
            return None  # the creator has missed the last round, and its model is a true one
    return JoinError(
        f"{creator} has started this run from a model that this site, whose previous run ended "
        f"with round {rounds[0]}, does not have. If this site has missed the last round, set "
        "swarm.newcomer: true in its own file, and it downloads that model."
    )


def _is_stored(local: LocalPeer, genesis: Genesis) -> bool:
    with suppress(StoreError):
        return load_genesis(local.state_dir) == genesis
    return False


def is_first_listed(local: LocalPeer) -> bool:
    """Whether a new swarm should begin with this site's weights, even if another starts earlier."""
    first = next(iter(local.config.swarm.sites.values()), None)
    return local.config.federate.start_weights == "listed" and first == local.id


def describe_start(local: LocalPeer, genesis: Genesis, setup: SwarmSetup) -> str:
    """Say whose weights replace this site's; empty if they are equal, or if it only restarts."""
    if setup.start.hash.hex() == genesis.initial_hash or _is_stored(local, genesis):
        return ""
    creator = SiteNames(local.config).shown(genesis.creator)
    return f"the run begins with the weights of {creator}, which replace this site's"


def warn_of_start_weights(local: LocalPeer, genesis: Genesis) -> None:
    """Warn if this peer will reveal its own weights to a swarm that protects updates."""
    terms, config = genesis.terms, local.config
    is_protected = terms.privacy is not None or terms.secure_sums is not None
    is_sender = genesis.creator == local.id and config.bittorrent.enable
    is_own = terms.start_weights != "same" and not continues_model(config)
    if is_protected and is_sender and is_own and not _is_stored(local, genesis):
        local.feed.emit(WarningIssued("start weights", SENT_IN_CLEAR))


def warn_of_other_start(local: LocalPeer, genesis: Genesis, own: Genesis) -> None:
    """Warn if a swarm begins with an older model than the one that this peer has brought."""
    if own.previous is None or genesis.start_rank <= own.start_rank:
        return
    if genesis.initial_hash == own.initial_hash:  # earlier versions do not name the previous run
        return
    start = "other weights"
    if genesis.previous is not None and genesis.run_number == own.run_number:
        start = f"the model of round {genesis.previous.round}"
    message = (
        f"This site has round {own.previous.round} of the previous run, but this run has already "
        f"begun with {start}, from {SiteNames(local.config).of(genesis.creator)}. To use the later "
        "model, stop all sites, give each a new state_dir, and start this site first."
    )
    local.feed.emit(WarningIssued("older start", message))

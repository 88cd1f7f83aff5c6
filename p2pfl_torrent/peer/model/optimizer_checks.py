"""Checks that the user's optimizers let an average take effect as the configuration says."""

import gc
from collections.abc import Iterator

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.learning.master_weights import find_master_weights
from p2pfl_torrent.learning.optimizer_reset import fails_after_reset
from p2pfl_torrent.learning.optimizers import all_optimizers, has_state
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.learning.weight_copies import (
    copy_in_state,
    find_keeping_optimizers,
    has_foreign_tensors,
    keeps_weights,
    not_optimized,
)
from p2pfl_torrent.wording import some_of

COPY_BACK = (
    "If it writes its own copies into the model, its next step undoes each average, and this site "
    "trains alone. After each exchange, copy the model's weights into them."
)


def optimizer_warnings(
    config: PeerConfig, given: object, model: Module, spec: ModelSpec
) -> Iterator[str]:
    """Yield the warnings about the optimizers that were passed to a peer.

    Raises:
        ConfigError: their state must be reset, and cannot be.
    """
    optimizers = all_optimizers(given)
    federate = config.federate
    if federate.on_merge == "reset" and not any(map(has_state, optimizers)):
        raise ConfigError(
            f"federate.on_merge is reset, but a {type(given).__name__} has no state that a peer "
            "can clear: pass optimizers of torch, or reset yours after each exchange."
        )
    if federate.on_merge == "reset" and (failing := list(filter(fails_after_reset, optimizers))):
        raise ConfigError(
            f"federate.on_merge is reset, but {type(failing[0]).__name__} cannot step without the "
            "state that its constructor has made: remove that setting and create the optimizer "
            "anew after each exchange, or use another optimizer."
        )
    if not (names := not_optimized(optimizers, model, spec)):
        return
    if has_foreign_tensors(optimizers, model):
        if not find_master_weights(optimizers, model):
            yield f"The optimizer's parameters are not the model's. {COPY_BACK}"
    elif federate.on_merge == "reset":
        yield (
            f"The optimizer does not train {some_of(names)}, so federate.on_merge: reset does not "
            "apply there. If the model has several optimizers, pass all of them as a list."
        )
    elif make_aggregator(federate.aggregator).optimizer is not None:
        yield (
            f"The optimizer does not train {some_of(names)}, but {federate.aggregator} takes its "
            "steps there. If that is a moving average, set requires_grad=False and chunk.frozen: "
            "send. If the model has several optimizers, pass all of them as a list."
        )


def kept_weights_warnings(config: PeerConfig, given: object, model: Module) -> Iterator[str]:
    """Yield a warning if an optimizer's own weights would outlast the averages.

    Args:
        given: the optimizers; with None, the program's are searched for.
    """
    if not config.bittorrent.enable or config.federate.on_merge == "reset":
        return
    if given is None and find_keeping_optimizers(model):
        gc.collect()  # it may be left from an earlier training
    optimizers = find_keeping_optimizers(model) if given is None else all_optimizers(given)
    # The innermost one, since a wrapper such as Accelerate's offers its options as its own.
    if (keeping := next(filter(keeps_weights, reversed(optimizers)), None)) is not None:
        passing = "" if given is not None else ", and pass the optimizer as optimizer="
        advice = f"Set federate.on_merge: reset{passing}."
        # State from before the first step may be its constructor's, which no step would restore.
        if not has_state(keeping) or keeping.state:
            advice = "Create it anew after each exchange, or use another optimizer."
        yield (
            f"{type(keeping).__name__} keeps weights of its own, which no average reaches. It "
            "moves the model back towards them, so the sites may save different and poor models. "
            f"{advice}"
        )


def state_warnings(given: object) -> Iterator[WarningIssued]:
    """Yield a warning if an optimizer's state would undo the average."""
    for optimizer in filter(has_state, all_optimizers(given)):
        if (key := copy_in_state(optimizer)) is not None:
            message = f"The optimizer's state has a copy of the weights, {key!r}. {COPY_BACK}"
            yield WarningIssued("copies of the weights", message)

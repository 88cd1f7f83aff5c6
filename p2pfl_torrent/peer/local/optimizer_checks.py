"""Checks that the user's optimizers let an average take effect as the configuration says."""

from __future__ import annotations

from collections.abc import Iterator

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.learning.optimizers import all_optimizers, has_state
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.learning.weight_copies import (
    copy_in_state,
    has_foreign_tensors,
    not_optimized,
    trains_foreign_tensors,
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
    optimizers, federate = all_optimizers(given), config.federate
    if federate.on_merge == "reset" and not any(map(has_state, optimizers)):
        raise ConfigError(
            f"federate.on_merge is reset, but a {type(given).__name__} has no state that a peer "
            "can clear: pass optimizers of torch, or reset yours after each exchange."
        )
    if not (names := not_optimized(optimizers, model, spec)):
        return
    if has_foreign_tensors(optimizers, model):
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


def outside_warnings(given: object, model: Module, spec: ModelSpec) -> Iterator[WarningIssued]:
    """Yield a warning if the optimizers train the model, and further tensors beside it."""
    optimizers = all_optimizers(given)
    if trains_foreign_tensors(optimizers, model) and not not_optimized(optimizers, model, spec):
        message = (
            "The optimizer also trains tensors outside the model, such as a head in the loss. "
            "They are not exchanged, so they will differ between the sites. Give the peer a "
            "module that contains them, and list those that are private in chunk.exclude."
        )
        yield WarningIssued("trained outside", message)


def state_warnings(given: object) -> Iterator[WarningIssued]:
    """Yield a warning if an optimizer's state would undo the average."""
    for optimizer in filter(has_state, all_optimizers(given)):
        if (key := copy_in_state(optimizer)) is not None:
            message = f"The optimizer's state has a copy of the weights, {key!r}. {COPY_BACK}"
            yield WarningIssued("copies of the weights", message)

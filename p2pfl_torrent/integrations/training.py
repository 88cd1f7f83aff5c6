"""What a loop or a trainer tells its schedule, and whether a peer can serve such a training."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.program.step_plan import StepPlan
from p2pfl_torrent.integrations.sample_counts import SampleCount
from p2pfl_torrent.learning.optimizers import Optimizers
from p2pfl_torrent.learning.ranks.rank_group import count_ranks
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.peer import DistributedPeer, Peer


@dataclass(frozen=True, slots=True)
class Training:
    """What a trainer is about to do.

    Attributes:
        samples: counts the samples that the site trains on now; None if they have no length.
        epoch: steps per epoch; infinite if the trainer does not know.
        total: steps after which the trainer stops; infinite if it has no limit.
        processes: number of processes that the trainer uses.
        step: steps that the trainer has done, according to the checkpoint that it has loaded.
        epochs_done: the epochs that this checkpoint has ended, in a loop with ``sync=True``.
        skip: advances the trainer's step and its schedule by so many steps.
        counts_epochs: whether ``total`` is a number of epochs times ``epoch``.
        converts_steps: whether ``step`` is right even if the epochs have changed their length.
        validates: whether the trainer may validate at the end of a round.
        validation_steps: between two of the trainer's own validations; infinite if it makes none,
            or not at regular steps.
        adds_validations: whether the callback makes the trainer validate when the swarm needs that.
        how_to_share: how the program comes to have a metric that can be shared, as a sentence
            without its full stop.
        is_stopping: whether the trainer will end because of a signal or a time limit. It is called
            in another thread.
        classes: the ``class_to_idx`` of the training set, if it has one.
        obstacle: returns why the site must take all steps of a plan, and what to do; or else "".
        unfreezes: whether the trainer plans to train parameters that are frozen now.
        interval_at: gets the trainer's steps so far, and a number of further ones. If its schedule
            has a validation or a checkpoint after those, it returns roughly the steps between two
            such, of the rarest kind; otherwise 0. All ranks must answer alike.
        accumulation: the steps in one step of the optimizer.
    """

    model: Module
    samples: Callable[[], SampleCount | None]
    epoch: float
    total: float
    processes: int = 1
    step: int = 0
    skip: Callable[[int], object] = lambda steps: None
    optimizer: Optimizers | None = None
    uses_deepspeed: bool = False
    counts_epochs: bool = False
    converts_steps: bool = False
    validates: bool = False
    validation_steps: float = math.inf
    adds_validations: bool = False
    how_to_share: str = "Let the trainer validate at the end of a round"
    is_stopping: Callable[[], bool] = lambda: False
    classes: Mapping[Any, Any] | None = None
    obstacle: Callable[[StepPlan], str] = lambda plan: ""
    unfreezes: bool = False
    interval_at: Callable[[int, int], float] = lambda done, ahead: 0
    accumulation: int = 1
    epochs_done: int = 0


def check_training(training: Training, peer: Peer | DistributedPeer | None) -> None:
    """Raise ConfigError if the training does not fit the peer; None if the schedule makes one."""
    if training.uses_deepspeed:
        raise ConfigError(
            "DeepSpeed keeps copies of the weights, which undo each average: use FSDP2."
        )
    if peer is None and training.processes != count_ranks():
        raise ConfigError(
            f"The trainer uses {training.processes} processes, but torch.distributed has "
            f"{count_ranks()}: train with DDP or FSDP2 on all ranks, or in one process."
        )
    if peer is None:
        return
    if training.processes > 1 and isinstance(peer, Peer):
        raise ConfigError(
            f"The trainer uses {training.processes} processes, but a Peer needs a single one: "
            "give the callback the configuration instead."
        )
    if not any(part is peer.model for part in training.model.modules()):
        raise ConfigError(
            "The trainer trains another model than the peer exchanges: pass the same to both."
        )
    if isinstance(peer, Peer):
        try:
            peer.schedule_link.check_model()
        except ConfigError as error:
            raise ConfigError(
                f"{error} The model was rebuilt after the peer was created, for instance with "
                "an adapter: give the callback the configuration instead."
            ) from None

"""Checks that the program's training leads to the swarm's model.

Each check needs evidence from the `ProgramWatch`, since it may stop a run that has taken days.
"""

import math
import weakref
from collections import Counter
from collections.abc import Callable, Collection
from typing import Any

from p2pfl_torrent.core.errors import UpdateError
from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.learning.moving_averages import (
    has_moved_towards,
    is_average_of,
    outside_averages,
    tensors_of,
)
from p2pfl_torrent.learning.optimizer_reset import fails_after_reset
from p2pfl_torrent.learning.optimizers import all_optimizers, has_state
from p2pfl_torrent.learning.program_watch import (
    ProgramWatch,
    count_writes,
    has_several_sites,
    instances_of,
    parameters_of,
)
from p2pfl_torrent.learning.state import Module, Optimizer
from p2pfl_torrent.learning.tensor_bytes import checksum, has_values, shapes_of
from p2pfl_torrent.learning.weight_copies import (
    Pair,
    find_keeping_optimizers,
    keeps_weights,
    sample_state,
    tensors_outside,
)
from p2pfl_torrent.learning.weight_sample import sample_values
from p2pfl_torrent.learning.wrappers import parameters_by_name
from p2pfl_torrent.wording import some_of

DISCARDED_ROUNDS = 5  # for which a program may reject the copies that it makes of each average

TRAINED_COPY = (
    "The optimizer trains a copy of the model, and the model that the peer was given has not "
    "changed in this round, so this site would share no training. Give the peer the same object "
    "that you train, and make the optimizer from that object's parameters. If this site is meant "
    "to contribute nothing in a round, pass num_samples=0. If the copy is a personal model, do not "
    "count its steps."
)
OUTSIDE_AVERAGE = (
    "The program's moving average ({0}) follows this site's own training, but is not exchanged, so "
    "each site would end with another one. To share it, give the peer "
    "torch.nn.ModuleList([model, average]) at every site, in a new run; with a callback, make it "
    "a part of the module. If it is private, add {0} to chunk.exclude, and start this site again."
)

OUTSIDE = "outside the model"
"""In ``chunk.exclude``, it declares private what the model's optimizers train beside the model."""
TRAINED_OUTSIDE = (
    "The optimizer also trains tensors outside the model, of the shapes {}, such as a head in the "
    "loss. They are not exchanged, so each site would end with other ones. Give the peer a module "
    "that contains them, such as torch.nn.ModuleList([model, head]), at every site. If they are "
    f"private, pass chunk__exclude=[{OUTSIDE!r}], or add that to chunk.exclude."
)


class CopyCheck:
    """Notices a program that trains a copy in place of the model.

    A round may be two steps, so the patience is a share of the run.

    Attributes:
        knows_rounds: whether the program itself has said where its rounds end.
    """

    def __init__(self) -> None:
        self.knows_rounds = True
        self._has_changed = False  # the model, in any round
        self._suspect_rounds = 0  # the last ones, in a row

    def check(
        self,
        watch: ProgramWatch,
        spec: ModelSpec,
        is_unchanged: Callable[[], bool],
        *,
        round: int,
        rounds: int,
    ) -> None:
        """Raise UpdateError if the model is as the round began, and a copy was trained."""
        if watch.has_trained or (watch.has_fresh_copy and watch.is_written) or not is_unchanged():
            self._has_changed = True
            self._suspect_rounds = 0
            return
        # A program that copies its results into the model may discard those of a round.
        writes_back = self._has_changed and not watch.has_ever_trained
        if writes_back or not _trains_copy(watch, spec):
            self._suspect_rounds = 0
            return
        self._suspect_rounds += 1
        is_never_trained = round >= rounds and not self._has_changed
        if is_never_trained or self._suspect_rounds > self._allowed_rounds(watch, rounds):
            raise UpdateError(TRAINED_COPY)

    def _allowed_rounds(self, watch: ProgramWatch, rounds: int) -> float:
        """Return for how many rounds in a row a sound program may train only a copy."""
        longest_turn = max(1, rounds // 2)
        if self._has_changed:  # it may take turns with a personal model, or a teacher
            return longest_turn
        if _has_optimizer(watch):  # it may begin by training such a model
            return math.inf
        first_turn = 0 if self.knows_rounds else longest_turn
        return max(first_turn, DISCARDED_ROUNDS if watch.has_fresh_copy else 0)


def _trains_copy(watch: ProgramWatch, spec: ModelSpec) -> bool:
    """Whether this round's steps went to other tensors with the shapes of all trainable ones."""
    wanted = Counter(shapes_of(p for p in _exchanged(watch, spec) if p.requires_grad))
    return bool(wanted) and wanted <= watch.other_shapes


def _has_optimizer(watch: ProgramWatch) -> bool:
    own = set(watch.model.parameters())
    return not own.isdisjoint(parameters_of(instances_of(Optimizer)))


def _exchanged(watch: ProgramWatch, spec: ModelSpec) -> list[Any]:
    parameters = parameters_by_name(watch.model)
    return [parameters[each.name][1] for each in spec.tensors if each.name in parameters]


class AverageCheck:
    """Notices a moving average outside the model that is updated between a site's own steps.

    One that is updated only between two rounds follows the swarm's models, and is equal everywhere.

    Args:
        private: ``chunk.exclude``, which may name classes of moving averages.
    """

    def __init__(self, private: Collection[str]) -> None:
        self._private = private
        self._averages: list[_SeenAverage] = []

    def begin_training(self, model: Module) -> None:
        """Record the averages as they are before a round's first step."""
        self._averages = [
            _SeenAverage(average, module)
            for average in outside_averages(self._private)
            for module in model.modules()
            if is_average_of(average, module)
        ]

    def check(self, watch: ProgramWatch, spec: ModelSpec) -> None:
        """Raise UpdateError if an average of exchanged layers was updated since that step."""
        if not (watch.has_trained and self._averages) or _trains_copy(watch, spec):
            return  # an average may follow a private model of the same shapes
        exchanged = set(_exchanged(watch, spec))
        for seen in self._averages:
            if seen.has_followed_training() and not exchanged.isdisjoint(seen.module.parameters()):
                raise UpdateError(OUTSIDE_AVERAGE.format(seen.class_name))


class _SeenAverage:
    """A moving average with the shapes of a module, as both were before a round's first step."""

    def __init__(self, average: Any, module: Module) -> None:
        self.module = module
        self.class_name = type(average).__name__
        self._average = weakref.ref(average)
        self._writes = count_writes(tensors_of(average))
        # Another site of this process may still update its average with the round's start weights.
        self._samples = None
        if has_several_sites():
            self._samples = sample_values(tensors_of(average)), sample_values(module.parameters())

    def has_followed_training(self) -> bool:
        """Whether the average was updated since then, with other weights than those."""
        average = self._average()
        if average is None or count_writes(tensors_of(average)) == self._writes:
            return False
        if self._samples is None:
            return True
        before, start = self._samples
        return not has_moved_towards(before, sample_values(tensors_of(average)), start)


class OutsideCheck:
    """Notices that an optimizer of the model also trains tensors that are not exchanged.

    A second network with an optimizer of its own is no evidence: it may be a personal model.
    """

    def __init__(self) -> None:
        self._seen: list[tuple[weakref.ref[Any], str]] = []  # each with its checksum

    def begin_training(self, model: Module, optimizer: Optimizer) -> None:
        """Record such tensors as they are before the optimizer's first step in a round."""
        tensors = filter(has_values, tensors_outside(optimizer, model))
        self._seen += [(weakref.ref(each), checksum(each.detach())) for each in tensors]

    def take_problem(self, master_weights: Callable[[], list[Pair]]) -> str:
        """Return the error's text if any has changed since then, and forget them."""
        seen = [(reference(), before) for reference, before in self._seen]
        self._seen = []
        changed = [t for t, before in seen if t is not None and checksum(t.detach()) != before]
        copies = {id(copy) for _, copy in master_weights()} if changed else set()
        shapes = [str(list(each.shape)) for each in changed if id(each) not in copies]
        return TRAINED_OUTSIDE.format(some_of(shapes)) if shapes else ""


class KeptWeightsCheck:
    """Notices an optimizer that returns to weights of its own, and has kept them past an average.

    A program is right if it creates that optimizer anew, or renews its state, after each exchange.
    """

    def __init__(self) -> None:
        self._states: list[tuple[weakref.ref[Any], bytes]] = []  # at the last update
        self._kept: list[tuple[weakref.ref[Any], bytes]] = []  # those that outlasted its average

    def begin_training(self) -> None:
        """Record which states are still the same at a round's first step."""
        self._kept = [
            (reference, sample)
            for reference, sample in self._states
            if sample and sample_state(reference()) == sample
        ]

    def check(self, watch: ProgramWatch, given: object) -> None:
        """Raise UpdateError if such an optimizer has gone on with its state from before a merge."""
        for reference, sample in self._kept:
            optimizer = reference()
            if optimizer is not None and sample_state(optimizer) != sample:
                raise UpdateError(_describe_kept_weights(optimizer))
        known = all_optimizers([*all_optimizers(given), *watch.optimizers])
        keeping = [*filter(keeps_weights, known), *find_keeping_optimizers(watch.model)]
        self._states = [
            (weakref.ref(each), sample_state(each)) for each in keeping if has_state(each)
        ]
        self._kept = []


def _describe_kept_weights(optimizer: object) -> str:
    advice = "Create the optimizer anew after each exchange, or use another one."
    if not fails_after_reset(optimizer):
        advice = "Set federate.on_merge: reset, pass the optimizer as optimizer=, and start again."
    return (
        f"{type(optimizer).__name__} keeps weights of its own, which the last average has not "
        f"reached. It moves the model back towards them, so this update was not shared. {advice}"
    )

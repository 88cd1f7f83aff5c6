"""Reads the weights to share from the user's torch model, and writes aggregates into it."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from p2pfl_torrent.config import ChunkSection, PeerConfig, config_warnings
from p2pfl_torrent.core.errors import ConfigError, UpdateError, shorten
from p2pfl_torrent.core.model.chunking_by_architecture import Architecture
from p2pfl_torrent.core.model.own_tensors import own_part
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, model_hash
from p2pfl_torrent.core.program.advice import FOR_ROUNDS
from p2pfl_torrent.core.round.round_runner import ExchangeResult
from p2pfl_torrent.core.round_report import RoundReport, with_scores_after
from p2pfl_torrent.core.terms.meanings import DATA_CLASSES, INHERITED, Compared
from p2pfl_torrent.core.terms.run_rules import RunRules
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.learning.adapter_settings import adapter_kinds
from p2pfl_torrent.learning.architecture import architecture_of
from p2pfl_torrent.learning.class_labels import class_labels, has_private_head
from p2pfl_torrent.learning.corrections.corrected_steps import CorrectedSteps
from p2pfl_torrent.learning.corrections.scaffold import Scaffold
from p2pfl_torrent.learning.frozen_parameters import frozen_tasks
from p2pfl_torrent.learning.input_checksum import InputChecksum
from p2pfl_torrent.learning.master_weights import find_master_weights, refresh_master_weights
from p2pfl_torrent.learning.measuring import measure
from p2pfl_torrent.learning.moving_averages import average_class_names
from p2pfl_torrent.learning.norm_layers import RUNNING_STATISTICS, recalibrate, unset_ranges
from p2pfl_torrent.learning.optimizer_reset import GraphWatch, reset_optimizers
from p2pfl_torrent.learning.optimizers import Optimizers, all_optimizers
from p2pfl_torrent.learning.program_watch import ProgramWatch
from p2pfl_torrent.learning.state import (
    FINAL_SHAPES,
    Module,
    changing_names,
    describe,
    describe_by_storage,
    load_arrays,
    to_arrays,
    unused_observers,
    weights_hash,
)
from p2pfl_torrent.learning.weight_copies import Pair
from p2pfl_torrent.learning.wrappers import name_unwrapper
from p2pfl_torrent.peer.joining.start_weights import Heir, check_previous_base
from p2pfl_torrent.peer.member.departure import FinalWeights
from p2pfl_torrent.peer.member.inputs import check_evaluate, scores
from p2pfl_torrent.peer.model.model_setup import (
    check_arguments,
    exchanged_module,
    explained,
    stored_ties,
    warn_of_left_out,
    warn_of_training,
)
from p2pfl_torrent.peer.model.optimizer_checks import (
    kept_weights_warnings,
    state_warnings,
)
from p2pfl_torrent.peer.model.program_checks import (
    OUTSIDE,
    AverageCheck,
    CopyCheck,
    KeptWeightsCheck,
    OutsideCheck,
)
from p2pfl_torrent.peer.model.replaced_buffers import ReplacedBuffers
from p2pfl_torrent.peer.model.same_values import meanings, split_data_classes
from p2pfl_torrent.peer.model.site_corrections import SiteCorrections
from p2pfl_torrent.peer.model.statistics_check import StatisticsCheck
from p2pfl_torrent.peer.model.unshared_part import UnsharedPart
from p2pfl_torrent.peer.model.weak_calls import weakly
from p2pfl_torrent.peer.outputs.event_logging import log_event
from p2pfl_torrent.peer.outputs.user_warnings import warn_user
from p2pfl_torrent.store import StoreError
from p2pfl_torrent.store.kept_arrays import copy_arrays
from p2pfl_torrent.wording import some_of

Evaluate = Callable[[Any], Mapping[str, Any]]  # a function may ask for its model's own class
"""Scores a model. Reports show each score from before and after each merge."""

_Description = tuple[UnsharedPart, ModelSpec, Architecture]

CHANGED = (
    "The model was changed after the last exchange, so it differs from the swarm's. To end with "
    f"the swarm's model, {FOR_ROUNDS.stop_between_rounds}, and train further "
    f"{FOR_ROUNDS.after_leaving}."
)
DISCARDED = (
    "The model was changed after the last exchange. Epsilon does not cover that, so the swarm's "
    f"last weights were loaded again. To keep such changes, make them {FOR_ROUNDS.after_leaving}."
)
NOT_AVERAGED = (
    "The last round has no average, so the model holds this site's own training, and differs from "
    "the other sites' models. Start all peers again. If no round is left, start them "
    f"{FOR_ROUNDS.add_round}."
)
NOT_LOADED = "The final model was not loaded, so this site's model may differ from the swarm's."


class LocalModel:
    """The user's model, with the optimizer and everything else passed to the peer with it.

    Args:
        evaluate: called before and after each merge.
        optimizer: required by ``federate.on_merge: reset``, which clears its state after a merge.
        calibration: batches, required by ``chunk.norm_policy: recalibrate``: tensors, or tuples
            that begin with the input.
        controls: corrects the gradients, for ``federate.aggregator: scaffold``.
        steps: corrects the optimizer's steps for unlike data; by default, in this process alone.
        same: values that must be equal at all sites.
        emit: takes warnings, in any thread.

    Attributes:
        steps: as the argument.
        spec_by_storage: ``spec`` under ``RunRules.ties_by_storage``, if that differs.

    Raises:
        ConfigError: the configuration requires an argument that is missing.
    """

    def __init__(
        self,
        config: PeerConfig,
        model: Module,
        *,
        evaluate: Evaluate | None,
        optimizer: Optimizers | None,
        calibration: Iterable[Any] | None,
        controls: Scaffold | None = None,
        steps: CorrectedSteps | None = None,
        same: Mapping[str, Any] | None = None,
        emit: Callable[[WarningIssued], object] = log_event,
    ) -> None:
        check_arguments(config, optimizer, calibration, controls)
        if evaluate is not None:
            check_evaluate(evaluate)
        for warning in config_warnings(config):
            warn_user(warning)
        self.model = model
        declared = split_data_classes(same)[0] or ()
        self._knows_data_classes = "class_to_idx" in declared or bool(config.storage.agreement_dir)
        self._exchanged = exchanged_module(config, model)
        self._tasks = frozen_tasks(self._exchanged)
        self._config = config
        self._same = same
        self._heirs: dict[str, _Description] = {}  # by the swarm's entry ``INHERITED``
        with explained(self._exchanged):
            self._unshared, self.spec, self.architecture = self._describe_all()
            by_storage = describe_by_storage(self._exchanged, self.spec, stored_ties(config))
        self.spec_by_storage = None if by_storage == self.spec else by_storage
        warn_of_left_out(self._exchanged, self.spec, config.chunk)
        check_previous_base(config, partial(self._unshared.changes_since, spec=self.spec))
        if empty := unused_observers(self.spec):
            warn_user(f"Quantisation will resize {empty[0]} when the model runs. {FINAL_SHAPES}")
        warn_of_training(config, self._trained, self.spec, optimizer)
        self._watch = ProgramWatch(self._trained)
        self._copy_check = CopyCheck()
        self._average_check = AverageCheck(config.chunk.exclude)
        self._kept_weights_check = KeptWeightsCheck()
        self._outside_check = OutsideCheck()
        self._continues_run = False  # a stored one, after its first round
        if config.bittorrent.enable and OUTSIDE not in config.chunk.exclude:
            self._watch.before_optimizer = partial(
                self._outside_check.begin_training, self._trained
            )
        if config.bittorrent.enable:
            self._watch.before_training += [
                partial(self._average_check.begin_training, self._trained),
                self._kept_weights_check.begin_training,
            ]
        self._has_secure_sums = config.federate.secure_sums
        self._state_dir = config.storage.state_dir
        self._emit = emit
        self._evaluate = evaluate
        self._test_data, self._needs_checksum = InputChecksum(), config.metrics.test_checksum
        self._optimizer = optimizer
        self._resets_optimizer = config.federate.on_merge == "reset"
        self._graphs = GraphWatch(optimizer if self._resets_optimizer else None)
        self._calibration = calibration if config.chunk.norm_policy == "recalibrate" else None
        self._controls = controls
        self.steps = steps or CorrectedSteps(self._trained, optimizer)
        self.use_spec(self.spec)
        self._loaded: Arrays | None = None  # the weights that the user last got from the peer
        self._given_hash: bytes | None = b""  # None until `_given` is first read after a `load`
        self._replaced: ReplacedBuffers | None = None  # until the first update

    def follow(self, rules: RunRules) -> None:
        """Describe the model as the swarm's rules require. Call this before ``begin``."""
        if rules.ties_by_storage and self.spec_by_storage is not None:
            self.use_spec(self.spec_by_storage)

    def use_spec(self, spec: ModelSpec) -> None:
        """Exchange these tensors. Call this before ``begin``."""
        self.spec = spec
        self._corrections = SiteCorrections(
            self._config, self._trained, spec, self.steps, self._emit
        )
        self._statistics = StatisticsCheck(self._config, self._trained, spec)

    def as_heir(self, swarm: Compared) -> Heir | None:
        """Return the model with the frozen tensors that a swarm has from its previous run.

        Returns None unless this site, which lacks that run, has left them out.
        """
        entry = dict(swarm).get(INHERITED)
        if entry is None or self._unshared.inherited or not self._unshared.frozen:
            return None
        if entry not in self._heirs:
            self._heirs = {entry: self._describe_all(entry)}
        _, spec, architecture = self._heirs[entry]
        weights = copy_arrays(spec, to_arrays(self._exchanged, spec), self._state_dir)
        return spec, architecture, weights

    def inherit(self, swarm: Compared) -> None:
        """Exchange the tensors of ``as_heir``, if the peer has joined with them."""
        if (heir := self._heirs.get(dict(swarm).get(INHERITED, ""))) is not None:
            self._unshared, spec, self.architecture = heir
            self.use_spec(spec)

    @property
    def _trained(self) -> Module:
        """The module that the user trains, with the names of ``_exchanged``."""
        return self._exchanged

    def _run(self, task: str, names: Sequence[str]) -> Any:
        """As ``RunTask``. A single process has nothing to gather."""
        return None if task == "gather" else self._tasks[task](names)

    def _describe_all(self, inherited: str = "") -> _Description:
        """Describe the model with all that joining compares; the argument is as in UnsharedPart."""
        run = weakly(self._run)
        unshared = UnsharedPart(self._config, self._trained, self._exchanged, run, inherited)
        spec, architecture = self._describe(self._config.chunk, unshared)
        compared = unshared.watch() + self._meanings(spec, unshared)
        return unshared, msgspec.structs.replace(spec, compared=compared), architecture

    def _describe(
        self, chunk: ChunkSection, unshared: UnsharedPart
    ) -> tuple[ModelSpec, Architecture]:
        """Describe the model's exchanged tensors and its architecture.

        Raises:
            ConfigError: the model cannot be exchanged.
        """
        model = self._exchanged
        rules = unshared.rules
        spec = describe(
            model,
            include=chunk.include,
            exclude=chunk.exclude,
            other_names={OUTSIDE, *average_class_names()},
            norm_policy=chunk.norm_policy,
            frozen=unshared.frozen,
            own_buffers=unshared.own_buffers,
            despite_policy=rules.always_exchanged,
        )
        return spec, architecture_of(model, spec, inspects_layers=rules.inspects_layers)

    def _meanings(self, spec: ModelSpec, unshared: UnsharedPart) -> Compared:
        """Return the entries of the terms that state what the weights mean."""
        same, classes = split_data_classes(self._same)
        labels = class_labels(self._trained, spec)
        if classes and not self._config.storage.agreement_dir:
            if not has_private_head(self._trained, spec, len(classes)):
                labels[DATA_CLASSES] = classes
        entries = meanings(same, labels)
        has_layers = (same or {}).get("layers", True) is not None
        return entries + unshared.structure(spec, has_layers=has_layers)

    def arrays(self) -> dict[str, Array]:
        """Return the exchanged tensors. CPU tensors are views of the model, not copies.

        Raises:
            UpdateError: tensors have changed that were left out as constant.
        """
        arrays = to_arrays(self._exchanged, self.spec)
        for warning in self._unshared.check(self.spec, self._watch.stepped):
            self._emit(warning)
        if self._controls is None:
            return self._corrections.complete(arrays)
        if problem := self._controls.problem():
            self._emit(WarningIssued("scaffold", problem))
        return {**arrays, **self._controls.controls()}

    def check_update(self, trained: Arrays) -> None:
        """Check for trained tensors that an update lacks, and for constants that joining replaced.

        Raises:
            UpdateError: the site's model would be wrong for either reason.
        """
        self._corrections.check_update(trained)
        if problem := self._outside_check.take_problem(self._master_weights):
            if not self._continues_run:
                raise UpdateError(problem)
            self._emit(WarningIssued("trained outside", problem))
        if self._loaded is not None:
            self._statistics.record_update(trained, self._loaded, self.steps.steps_taken)
            for warning in self._replaced.check(self._loaded, trained) if self._replaced else ():
                self._emit(warning)
        self._replaced = None

    def follow_optimizer(self, optimizer: object, *, is_new: bool, trains: bool) -> None:
        """As ``SiteCorrections.follow_optimizer``, and warn of an optimizer that keeps weights."""
        if optimizer is not None and self._optimizer is None:
            for message in kept_weights_warnings(self._config, optimizer, self._trained):
                self._emit(WarningIssued("kept weights", message))
        self._corrections.follow_optimizer(is_new=is_new, trains=trains)

    def describe_corrections(self) -> list[str]:
        """Return a line for each correction for unlike data that is in force."""
        return list(self._corrections.plan_lines())

    def end_corrections(self) -> None:
        """Leave the optimizer's steps as they are from now on, so that the site can tune."""
        self._corrections.close()

    def note_placed_rounds(self) -> None:
        """Record that a schedule, and not the program, decides where rounds end."""
        self._copy_check.knows_rounds = False

    @property
    def has_trained(self) -> bool:
        """Whether an optimizer of the model has taken a step in this round."""
        return self._watch.has_trained

    def needs_class_check(self, classes: int) -> bool:
        """Whether the model shares a head for so many classes, on which sites have not agreed."""
        return not (self._knows_data_classes or has_private_head(self.model, self.spec, classes))

    def has_adapters(self) -> bool:
        """Whether the model has adapters of PEFT."""
        return bool(adapter_kinds(self._trained))

    def check_program(self, trained: Arrays, *, round: int, rounds: int) -> None:
        """Raise UpdateError if the program's training would not end in the swarm's model."""
        if self._config.bittorrent.enable:
            is_unchanged = partial(self.is_as_loaded, trained)
            self._copy_check.check(self._watch, self.spec, is_unchanged, round=round, rounds=rounds)
            self._average_check.check(self._watch, self.spec)
            if not self._resets_optimizer:
                self._kept_weights_check.check(self._watch, self._optimizer)

    def is_as_loaded(self, arrays: Arrays) -> bool:
        """Whether a result of ``arrays`` has the weights that this peer last put into the model."""
        if self._loaded is None:  # the last round had no average
            return model_hash(self.spec, arrays) == self._given
        loaded, spec = self._loaded, self.spec
        # Running statistics change even without an optimizer's step.
        tensors = [each for each in spec.tensors if each.name not in spec.buffers] or spec.tensors
        by_size = sorted(tensors, key=lambda each: (each.name in spec.frozen, each.nbytes))
        return all(np.array_equal(arrays[each.name], loaded[each.name]) for each in by_size)

    def copy(self) -> dict[str, Array]:
        """Return a copy of the exchanged tensors."""
        return copy_arrays(self.spec, to_arrays(self._exchanged, self.spec), self._state_dir)

    def use_state_dir(self, state_dir: Path) -> None:
        """Describe the model in this directory, so that a later start can continue there."""
        self._unshared.state_dir = state_dir

    def begin(
        self, round: int, arrays: Arrays, *, is_trained: bool = False, is_next_run: bool = False
    ) -> None:
        """Write the weights with which this peer joins into the model.

        Args:
            arrays: the weights, the swarm's control variates, and this peer's own tensors.
            is_trained: the model was trained from these weights, and keeps its own.
            is_next_run: the run has begun with the model of an earlier one.
        """
        buffers = tuple(each for each in self.spec.tensors if each.name in self.spec.buffers)
        own = to_arrays(self._exchanged, ModelSpec(buffers, buffers=self.spec.buffers))
        is_first_model = round == 1 and not is_next_run
        self._replaced = ReplacedBuffers(self.spec, own, arrays, is_first_model=is_first_model)
        self._continues_run = round > 1 and self._unshared.is_stored
        self._write(self.copy() if is_trained else arrays)  # in any case, so that all ranks agree
        self._start_from(arrays, is_resumed=is_trained or round > 1)
        self._unshared.record(self.spec)
        if round == 1:
            self._check_ranges()
            return
        self._recalibrate()
        local = changing_names(self._trained, self.spec)
        if self._calibration is not None:
            local = [name for name in local if name.rpartition(".")[2] not in RUNNING_STATISTICS]
        if local:
            message = (
                f"The model has the swarm's weights of round {round - 1}, except for "
                f"{some_of(local)}: what is not exchanged is not restored. "
                "Unless your program loads it from a file of its own, it has its initial values."
            )
            self._emit(WarningIssued("not restored", message))

    def _check_ranges(self) -> None:
        """Raise ConfigError now if secure sums would refuse the first update."""
        paths = unset_ranges(self._exchanged) if self._has_secure_sums else []
        names = map(name_unwrapper(self._exchanged), paths)
        if unset := [name for name in names if name in self.spec.buffers]:
            raise ConfigError(
                f"The observers' buffers {some_of(unset)} begin at infinity, from which a secure "
                "sum cannot carry a change: run the model once on made-up inputs before you create "
                "the peer, or list them in chunk.exclude, at every site."
            )

    def has_weights(self, arrays: Arrays) -> bool:
        """Whether the model has these weights."""
        return self._hash() == model_hash(self.spec, arrays)

    def is_changed(self) -> bool:
        """Whether the model has other weights than those from which its round starts."""
        return self._hash() != self._given

    def restore(self, start: Arrays) -> bool:
        """Write the weights that the user last got again; return whether the model had others.

        Args:
            start: the current round's tensors, for use after a round without an average.
        """
        if not self.is_changed():
            return False
        if self._loaded is None and model_hash(self.spec, start) != self._given:
            return False  # those weights were only in the model
        self.reset(self._loaded or start)
        return True

    def reset(self, arrays: Arrays) -> None:
        """As ``load``, and recalibrate the norm layers if that is configured."""
        self.load(arrays)
        self._recalibrate()

    def end(self, final: FinalWeights, *, has_failed: bool) -> None:
        """Write the swarm's last weights into the model, or warn that it holds others.

        What the user has trained since the last exchange is kept, unless it lacks noise.

        Args:
            has_failed: whether the block raised an error, which tells the user enough.
        """
        if has_failed and not final.has_noise:
            return
        held = self._hash()
        if held == model_hash(self.spec, final.weights):
            return
        try:
            final.check()
        except StoreError as error:
            self._emit(WarningIssued("final model", f"{NOT_LOADED} {error}"))
            return
        is_changed = held != self._given
        is_newer = is_changed or not final.is_average
        if held is not None and (final.has_noise or not is_newer):
            self.load(final.weights)
            self._recalibrate()
            if is_changed:
                self._emit(WarningIssued("final model", DISCARDED))
        else:
            self._emit(WarningIssued("final model", CHANGED if is_changed else NOT_AVERAGED))

    def release(self) -> None:
        """Forget the optimizers, and the arguments that may refer to them. No round may follow."""
        self._corrections.close()
        self._graphs.close()
        self._watch.close()
        self._optimizer = None
        self._evaluate = None
        self._controls = None

    def load(self, arrays: Arrays) -> None:
        """Write weights into the model, in place; the arrays are as in ``begin``."""
        self._write(arrays)
        self._start_from(arrays)

    def resume(self, trained: Arrays, start: Arrays) -> None:
        """Write weights that this site has trained from ``start`` before a restart."""
        self._write(trained)
        self._start_from(start, is_resumed=True)

    def _write(self, arrays: Arrays) -> None:
        weights = {tensor.name: arrays[tensor.name] for tensor in self.spec.tensors}
        copies = self._master_weights()
        load_arrays(self._exchanged, self.spec, weights)
        refresh_master_weights(copies)

    def _master_weights(self) -> list[Pair]:
        optimizers = all_optimizers([*all_optimizers(self._optimizer), *self._watch.stepped])
        return find_master_weights(optimizers, self._trained)

    def _start_from(self, arrays: Arrays, *, is_resumed: bool = False) -> None:
        self._given_hash = None
        self._loaded = arrays
        self._watch.begin_round()
        self._corrections.begin(arrays, is_resumed=is_resumed)
        if self._controls is not None:
            self._controls.begin(arrays, own_part(arrays) or None)

    @property
    def _given(self) -> bytes:
        """The hash of the weights from which the round starts. Most rounds never need it."""
        if self._given_hash is None:
            assert self._loaded is not None
            self._given_hash = model_hash(self.spec, self._loaded)
        return self._given_hash

    def _hash(self) -> bytes | None:
        """Return the hash of the model's weights; None if its tensors are no longer the swarm's."""
        try:
            return weights_hash(self._exchanged, self.spec)
        except ConfigError:
            return None

    def _recalibrate(self) -> None:
        if self._calibration is not None:
            recalibrate(self.model, self._calibration)

    def score(self) -> dict[str, float]:
        """Return the results of the user's ``evaluate``."""
        with self._test_data.watching(self.model) if self._needs_checksum else nullcontext():
            self._needs_checksum = False
            return {} if self._evaluate is None else scores(measure(self._evaluate, self.model))

    def apply_result(
        self,
        result: ExchangeResult,
        before: Mapping[str, float],
        on_report: Callable[[RoundReport], object],
        *,
        is_scored: bool,
    ) -> RoundReport:
        """Write an exchange's result into the model, and return its report with the scores.

        Args:
            before: the scores before the merge.
            on_report: called with the report, even if the user's ``evaluate`` or batches raise an
                error: the round is over all the same.
            is_scored: whether to call ``evaluate`` with the result.
        """
        report = replace(
            result.report,
            loss_before=before.get("loss"),
            accuracy_before=before.get("accuracy"),
            scores_before=before,
            test_samples=self._test_data.samples,
            test_checksum=self._test_data.value,
        )
        try:
            if result.weights is None:
                self._given_hash = self._hash() or b""
                self._loaded = None
                self._watch.begin_round()
                self._corrections.go_on_alone()
            else:
                if report.counted and report.next_round == report.round + 1:
                    for warning in self._statistics.review(result.aggregate or result.weights):
                        self._emit(warning)
                self._prepare_optimizer()
                try:
                    if is_scored:
                        report = self._score_aggregate(result, report)
                finally:
                    self.load(result.weights)
                self._recalibrate()
                if is_scored and result.aggregate is None:
                    report = with_scores_after(report, self.score())
        finally:
            on_report(report)
        return report

    def _prepare_optimizer(self) -> None:
        """Clear the optimizer's state, or warn if that state would undo the average."""
        if name := self._graphs.captured():
            message = (
                f"federate.on_merge: reset is not applied: a CUDA graph may replay the steps of "
                f"{name}, whose state the peer cannot reset in place. Overwrite that state after "
                "each round, or use an optimizer of torch."
            )
            self._emit(WarningIssued("graph", message))
        elif self._resets_optimizer:
            self._reset_optimizer()
        for warning in state_warnings(self._optimizer):
            if not self._master_weights():
                self._emit(warning)

    def _reset_optimizer(self) -> None:
        reset_optimizers(self._optimizer)

    def _score_aggregate(self, result: ExchangeResult, report: RoundReport) -> RoundReport:
        """Score the round's aggregate, if the model gets other weights than that."""
        if result.aggregate is None or self._evaluate is None:
            return report
        self._write(result.aggregate)
        self._recalibrate()
        return with_scores_after(report, self.score())

    def score_adopted(self, weights: Arrays, report: RoundReport) -> RoundReport:
        """Load the final weights that the peer took from others, and add their scores to a report.

        If the user has changed the model since the last exchange, both stay as they are.
        """
        if self._evaluate is None or self.is_changed():
            return report
        self.reset(weights)
        try:
            return with_scores_after(report, self.score())
        except Exception as error:  # noqa: BLE001 - the program may have closed its test data
            message = (
                "This site took the others' final model. The last report has no scores for it, "
                f"since evaluate raised {shorten(repr(error))}."
            )
            self._emit(WarningIssued("final scores", message))
            return report

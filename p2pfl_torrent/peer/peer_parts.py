"""The parts of a peer with a torch model, and the steps that `Peer` and `AsyncPeer` share."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import trio

from p2pfl_torrent.config import ConfigSources, SiteNames
from p2pfl_torrent.core.errors import PeerStoppedError
from p2pfl_torrent.core.lifecycle.ending import Ending
from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.resumption import KeptTraining
from p2pfl_torrent.core.round.round_runner import ExchangeResult
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.learning.class_labels import has_private_head
from p2pfl_torrent.learning.corrections.scaffold import Scaffold
from p2pfl_torrent.learning.gradient_stats import GradientStats
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.peer.array_peer import ArrayPeer
from p2pfl_torrent.peer.member.inputs import read_config
from p2pfl_torrent.peer.model.interruption import Interruption
from p2pfl_torrent.peer.model.local_model import LocalModel
from p2pfl_torrent.peer.model.program_sensor import ProgramSensor
from p2pfl_torrent.peer.model.same_values import meanings, split_data_classes
from p2pfl_torrent.peer.model.unfinished_training import UnfinishedTraining
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.peer.node.stored_settings import (
    IS_OPEN,
    continues_open_run,
    with_stored_admission,
    with_stored_settings,
)
from p2pfl_torrent.peer.progress_output import ProgressOutput
from p2pfl_torrent.runlog.sources.departures import describe_lone_end
from p2pfl_torrent.runlog.sources.replaced_model import cancel_watch


class PeerParts:
    """Creates a peer's parts, and moves weights between the swarm and the user's model.

    Its methods block, so call them outside trio's thread.

    Args:
        token: returns the token of the peer's trio run; None before that has begun.
        make_model: creates the `LocalModel`.
        options: further arguments of `LocalModel`. The others are those of ``Peer``.

    Attributes:
        checkpoint_round: returns the round of the user's checkpoint, or 0, given the current round.
        has_other_start: whether the run began with a model that computes other outputs than the
            one that this peer was given. It is set by ``load_start``.
    """

    def __init__(
        self,
        config: ConfigSources,
        model: Module,
        token: Callable[[], trio.lowlevel.TrioToken | None],
        make_model: Callable[..., LocalModel] = LocalModel,
        *,
        gradients: GradientStats | None,
        controls: Scaffold | None,
        on_address: Callable[[str], object] | None,
        show_progress: bool,
        **options: Any,
    ) -> None:
        config = read_config(config, show_progress=show_progress)
        cancel_watch()
        feed = EventFeed(SiteNames(config))
        if continues_open_run(config):
            config = with_stored_settings(with_stored_admission(config))
            feed.emit(WarningIssued("open", IS_OPEN))
        self.model = make_model(config, model, controls=controls, emit=feed.emit, **options)
        self.inner = ArrayPeer(
            config,
            self.model.spec,
            self.model.copy(),
            on_address,
            weakref.proxy(gradients) if isinstance(gradients, GradientStats) else gradients,
            self.model.architecture,
            feed,
            ProgramSensor(),
            self.model.earlier_spec,
        )
        self.output = ProgressOutput(self.inner, token, is_on=show_progress)
        self.token = token
        self.interruption = Interruption(token)
        self.checkpoint_round: Callable[[int], int] = _no_checkpoint
        self._gradients = gradients  # `inner` has only a weak reference: see `release`
        self.has_other_start = False
        self._has_controls = controls is not None
        is_declared = "class_to_idx" in (split_data_classes(options.get("same"))[0] or ())
        self._compares_classes = not (is_declared or config.storage.agreement_dir)
        self._has_kept_checkpoint = False
        self._round_after_checkpoint = 0  # a later round that starts from the checkpoint's weights
        self._unfinished: UnfinishedTraining | None = None
        self._controls: Arrays = {}  # of the update that is being exchanged
        self._resumed_controls: Arrays = {}  # from before a restart, for the next update

    def load_start(self) -> None:
        """Load the round's start weights, unless the training goes on from a checkpoint."""
        inner = self.inner
        if inner.uses_earlier_spec and self.model.earlier_spec is not None:
            self.model.use_spec(self.model.earlier_spec)
        self.model.use_state_dir(inner.local.state_dir)
        start = inner.start_weights()
        if inner.start_note:
            self.output.print(inner.start_note)
        if state_dir := inner.config.storage.state_dir:
            update = inner.member.layout.spec
            self._unfinished = UnfinishedTraining(Path(state_dir), self.model.spec, update)
            if not inner.member.is_round_resumed:
                self._unfinished.clear()
        saved_in = self.checkpoint_round(inner.round)
        if saved_in == inner.round:
            self._has_kept_checkpoint = self._can_continue() or self.model.has_weights(start)
        elif 0 < saved_in < inner.round and self.model.has_weights(start):
            self._round_after_checkpoint = inner.round
        self._close_if_over()
        self.model.begin(inner.round, start, is_trained=self._has_kept_checkpoint)
        self.has_other_start = inner.has_other_start and not self._has_new_adapter(start)

    def _has_new_adapter(self, start: Arrays) -> bool:
        """Whether the run began with an adapter that has no effect, whatever its random values."""
        if not self.model.has_adapters() or self.inner.is_next_run:
            return False
        factors = (array for name, array in start.items() if ".lora_B." in name)
        return self.inner.round > 1 or not any(array.any() for array in factors)

    def end(self, *, has_failed: bool) -> None:
        """Give the model the swarm's last weights, once the peer has left.

        Args:
            has_failed: whether the user's block has raised an error.

        Raises:
            PeerStoppedError: the last round has ended without the other sites.
        """
        inner = self.inner
        if inner.final_weights is None:
            return
        self.model.end(inner.final_weights, has_failed=has_failed)
        life = inner.member.life
        if inner.is_left_alone and life.round > life.total and not has_failed:
            is_temporary = not inner.config.storage.state_dir
            message = describe_lone_end(inner.local.state_dir, is_temporary=is_temporary)
            raise PeerStoppedError(inner.feed.advice.in_text(message))

    def release(self) -> None:
        """Drop what an ended peer no longer needs of the user's training.

        The parts of ``inner`` refer to each other, so only Python's collector frees them, and torch
        does not run it when a GPU is full. They must therefore not lead to the user's objects.
        """
        self.model.release()
        self._gradients = None
        self.checkpoint_round = _no_checkpoint
        self.inner.before_close = trio.lowlevel.checkpoint
        self.inner.failure = None

    def read_update(self, samples: int, loss: float | None) -> dict[str, Array]:
        """Return the tensors to exchange. If they will be shared, check them and keep the loss."""
        arrays = {**self.model.arrays(), **self._resumed_controls}
        is_shared = samples > 0 and self.inner.is_drawn
        if is_shared and not self.has_published():
            self.model.check_program(
                arrays, is_last=self.inner.round >= self.inner.member.life.total
            )
            self.output.check_training(partial(self.model.is_as_loaded, arrays))
        self._resumed_controls = {}
        self._controls = self._controls_in(arrays)
        if is_shared:
            self.model.check_update(arrays)
            self.inner.losses.record(self.inner.round, loss)
        return arrays

    def _controls_in(self, arrays: Arrays) -> Arrays:
        names = () if self._unfinished is None else self._unfinished.controls
        return {name: array for name, array in arrays.items() if name in names}

    def score_if_due(self) -> dict[str, float] | None:
        """Return the scores before an exchange; None if ``federate.evaluate_every`` skips it."""
        federate = self.inner.config.federate
        life = self.inner.member.life
        round = self.inner.round
        reported = round - 1 if federate.overlap and life.is_networked else round
        is_due = max(1, reported) % federate.evaluate_every == 0 or round >= life.total
        return self.model.score() if is_due else None

    def apply_result(
        self,
        result: ExchangeResult,
        before: Mapping[str, float] | None,
        on_report: Callable[[RoundReport], object],
    ) -> RoundReport:
        """As ``LocalModel.apply_result``; ``before`` is the result of ``score_if_due``."""
        has_ended_alone = result.weights is None and result.report.next_round > result.report.round
        if has_ended_alone and not self.model.steps.is_closed:  # the model may still be restated
            result = replace(result, weights=self.inner.start_weights())
        self._update_unfinished(result.report)
        self._close_if_over()
        is_scored = before is not None or self.inner.member.is_at_end
        return self.model.apply_result(result, before or {}, on_report, is_scored=is_scored)

    def score_adopted(self) -> None:
        """Add scores to ``ArrayPeer.adopted``, if there is such a report."""
        inner = self.inner
        if inner.adopted is not None and (final := inner.final_weights) is not None:
            inner.member.adopted = self.model.score_adopted(final.weights, inner.adopted)

    def _update_unfinished(self, report: RoundReport) -> None:
        """Store the training of a round that the schedule will give up, until that round ends.

        Call this before the result is applied, which replaces the training with the last average.
        """
        if self._unfinished is None:
            return
        member = self.inner.member
        # Only a schedule can resume the training, since it knows the checkpoint's step. The control
        # variates are stored too: they were measured during the steps, and no model has them.
        if member.ending is not None and member.has_schedule:
            weights = member.weights_to_resume(self.model.copy())
            self._unfinished.save(member.round, {**weights, **self._controls})
        # With overlap, a restarted site first ends the round before the stored one. The stored
        # training is then that of the new round, and is still needed.
        elif report.next_round > report.round and not self._unfinished.has_round(member.round):
            self._unfinished.clear()
        self._controls = {}

    def kept_training(self) -> KeptTraining:
        """Return where this site still has its training of the current round.

        A program loads its checkpoint either before the peer joins or afterwards. In the first
        case, ``load_start`` has decided whether to keep it. In the second, the model has changed.
        """
        round = self.inner.round
        if self.model.is_changed():
            is_in_model = self._has_kept_checkpoint or self._can_continue()
        else:  # a checkpoint from after the round was left open has only its start weights
            is_left_open = self._unfinished is not None and self._unfinished.has_round(round)
            is_in_model = self._has_kept_checkpoint and not is_left_open
        # With overlap, a site trains the next round only after it has published this round's
        # update.
        has_begun = self.has_published() or self.has_unfinished(round + 1)
        return KeptTraining(
            is_in_model=is_in_model,
            is_stored=self.has_unfinished(round),
            is_underway=self.inner.config.federate.overlap and has_begun,
        )

    def has_unfinished(self, round: int) -> bool:
        """Whether the state directory has this site's training of a round, ready to exchange."""
        return self._load_unfinished(round) is not None

    def _load_unfinished(self, round: int) -> Arrays | None:
        if self._unfinished is None:
            return None
        trained = self._unfinished.load(round)
        if trained is None and round == self.inner.round and self._can_continue():
            return self._unfinished.load_old_format(round)
        return trained

    def resume_unfinished(self) -> None:
        """Load this round's stored training into the model, for an exchange without a step."""
        if (trained := self._load_unfinished(self.inner.round)) is not None:
            self.model.resume(trained, self.inner.start_weights())
            self._resumed_controls = self._controls_in(trained)

    def _close_if_over(self) -> None:
        """End the corrections after the last round, so that the site can tune the model."""
        if self.inner.round > self.inner.member.life.total:
            self.model.corrections.close()

    def follow_optimizer(self, optimizer: object, *, is_new: bool, trains: bool) -> None:
        """As ``SiteCorrections.follow_optimizer``, and issue the warnings."""
        self.model.check_optimizer(optimizer)
        self.model.corrections.follow_optimizer(is_new=is_new, trains=trains)
        self.inner.feed.warnings.issue()

    def compare_classes(self, classes: Mapping[Any, Any]) -> None:
        """Begin the ``ClassCheck``, unless the head is private, or the classes are agreed on."""
        token = self.token()
        if token is None or not (self._compares_classes and self.inner.config.bittorrent.enable):
            return
        if not has_private_head(self.model.model, self.model.spec, len(classes)):
            for _, text in meanings(None, {"class_to_idx": classes}):
                with suppress(trio.RunFinishedError):
                    token.run_sync_soon(self.inner.classes.begin, text, len(classes))

    def restore_weights(self) -> bool:
        """As ``Peer.restore_weights``."""
        if (final := self.inner.final_weights) is not None:  # a temporary state directory is gone
            final.check()
            return self.model.restore(final.weights)
        return self.model.restore(self.inner.start_weights())

    def has_published(self) -> bool:
        """Whether the current round already has this site's update, as it may after a restart."""
        return self.inner.member.life.signed_update(self.inner.round) is not None

    def follows_checkpoint(self, round: int) -> bool:
        """Whether this round starts from the weights that the model had before joining."""
        return round == self._round_after_checkpoint

    def give_up_round(self) -> Ending | None:
        """Load the last aggregate if the rounds end for lack of members, and return that ending."""
        if (ending := self.inner.member.ending) is not None:
            self.model.corrections.close()
            self.model.reset(self.inner.start_weights())
        return ending

    def _can_continue(self) -> bool:
        """Whether the training can go on from a checkpoint of the current round."""
        if self._has_controls:  # they need all steps of the round, which no checkpoint records
            return False
        return self.inner.member.has_same_start


def _no_checkpoint(round: int) -> int:
    return 0

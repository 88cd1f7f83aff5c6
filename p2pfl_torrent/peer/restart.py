"""Finds and keeps the training that a site has done in a round before a restart."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from p2pfl_torrent.core.model.chunking import write_tensors
from p2pfl_torrent.core.model.control_variates import SHARES, controls_spec
from p2pfl_torrent.core.model.drift_correction import STEPS
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, TensorSpec
from p2pfl_torrent.core.program.resumption import KeptTraining
from p2pfl_torrent.core.program.step_plan import PlanHistory
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.peer.model.local_model import LocalModel
from p2pfl_torrent.peer.peer_runner import PeerRunner
from p2pfl_torrent.store import StoreError
from p2pfl_torrent.store.kept_arrays import StoredArrays
from p2pfl_torrent.store.restart_files import load_plans

CheckpointRound = Callable[[int, int, PlanHistory | None], int]
"""Returns the round of the user's checkpoint, or 0.

It gets the swarm's current round, its number of rounds, and the plans of earlier starts.
"""


class Restart:
    """Knows whether a round's training is in the model, in the state directory, or lost.

    Its methods block, so call them outside trio's thread.
    """

    def __init__(self, model: LocalModel, runner: PeerRunner, *, has_controls: bool) -> None:
        self._model = model
        self._runner = runner
        self._has_controls = has_controls
        self._checkpoint_round: CheckpointRound | None = None
        self._has_kept_checkpoint = False
        self._round_after_checkpoint = 0  # a later round that starts from the checkpoint's weights
        self._unfinished: UnfinishedTraining | None = None
        self._controls: Arrays = {}  # of the update that is being exchanged
        self._resumed_controls: Arrays = {}  # from before a restart, for the next update

    def expect_checkpoint(self, checkpoint_round: CheckpointRound | None) -> None:
        """Set how ``begin`` finds the round of the user's checkpoint; None if there is no way."""
        self._checkpoint_round = checkpoint_round

    def begin(self, start: Arrays) -> bool:
        """Return whether the model keeps a checkpoint's weights in place of the round's start."""
        member = self._runner.member
        if state_dir := self._runner.config.storage.state_dir:
            self._unfinished = UnfinishedTraining(
                Path(state_dir), self._model.spec, member.layout.spec
            )
            if not member.is_round_resumed:
                self._unfinished.clear()
        saved_in = 0
        if self._checkpoint_round is not None:
            plans = load_plans(self._runner.local.state_dir)
            saved_in = self._checkpoint_round(member.round, self._runner.config.rounds, plans)
        if saved_in == member.round:
            self._has_kept_checkpoint = self._can_continue() or self._model.has_weights(start)
        elif 0 < saved_in < member.round and self._model.has_weights(start):
            self._round_after_checkpoint = member.round
        return self._has_kept_checkpoint

    def add_stored_controls(self, trained: Arrays) -> dict[str, Array]:
        """Add the control variates of a training that was resumed from the state directory."""
        arrays = {**trained, **self._resumed_controls}
        self._resumed_controls = {}
        self._controls = self._controls_in(arrays)
        return arrays

    def _controls_in(self, arrays: Arrays) -> Arrays:
        names = () if self._unfinished is None else self._unfinished.controls
        return {name: array for name, array in arrays.items() if name in names}

    def end_exchange(self, report: RoundReport) -> None:
        """Store the training of a round that the schedule will give up, until that round ends.

        Call this before the result is applied, which replaces the training with the last average.
        """
        if self._unfinished is None:
            return
        member = self._runner.member
        # Only a schedule can resume the training, since it knows the checkpoint's step. The control
        # variates are stored too: they were measured during the steps, and no model has them.
        if member.ending is not None and member.has_schedule:
            weights = member.weights_to_resume(self._model.copy())
            self._unfinished.save(member.round, {**weights, **self._controls})
        # With overlap, a restarted site first ends the round before the stored one. The stored
        # training is then that of the new round, and is still needed.
        elif report.next_round > report.round and not self._unfinished.has_round(member.round):
            self._unfinished.clear()
        self._controls = {}

    def kept_training(self) -> KeptTraining:
        """Return where this site still has its training of the current round.

        A program loads its checkpoint either before the peer joins or afterwards. In the first
        case, ``begin`` has decided whether to keep it. In the second, the model has changed.
        """
        round = self._runner.member.round
        if self._model.is_changed():
            is_in_model = self._has_kept_checkpoint or self._can_continue()
        else:  # a checkpoint from after the round was left open has only its start weights
            is_left_open = self._unfinished is not None and self._unfinished.has_round(round)
            is_in_model = self._has_kept_checkpoint and not is_left_open
        # With overlap, a site trains the next round only after it has published this round's
        # update.
        has_begun = self._runner.member.has_published or self.has_unfinished(round + 1)
        return KeptTraining(
            is_in_model=is_in_model,
            is_stored=self.has_unfinished(round),
            is_underway=self._runner.config.federate.overlap and has_begun,
        )

    def has_unfinished(self, round: int) -> bool:
        """Whether the state directory has this site's training of a round, ready to exchange."""
        return self._load_unfinished(round) is not None

    def _load_unfinished(self, round: int) -> Arrays | None:
        if self._unfinished is None:
            return None
        trained = self._unfinished.load(round)
        if trained is None and round == self._runner.member.round and self._can_continue():
            return self._unfinished.load_old_format(round)
        return trained

    def resume_unfinished(self) -> None:
        """Load this round's stored training into the model, for an exchange without a step."""
        if (trained := self._load_unfinished(self._runner.member.round)) is not None:
            self._model.resume(trained, self._runner.member.start_weights())
            self._resumed_controls = self._controls_in(trained)

    def follows_checkpoint(self, round: int) -> bool:
        """Whether this round starts from the weights that the model had before joining."""
        return round == self._round_after_checkpoint

    def _can_continue(self) -> bool:
        """Whether the training can go on from a checkpoint of the current round."""
        if self._has_controls:  # they need all steps of the round, which no checkpoint records
            return False
        return self._runner.member.has_same_start


class UnfinishedTraining:
    """The trained weights and their control variates, in ``<state>/open-round``.

    The site ends with the last average, so the checkpoint that its program saves next has the
    round's steps, but not their training. If the file is damaged, the schedule warns of that loss.

    Args:
        model: the model's exchanged tensors.
        update: all tensors of an update.

    Attributes:
        controls: the names of the tensors that are measured during the steps, and are in no model.
    """

    def __init__(self, state_dir: Path, model: ModelSpec, update: ModelSpec) -> None:
        controls = controls_spec(update).tensors
        controls += tuple(TensorSpec(STEPS, t.dtype, t.shape) for t in controls if t.name == SHARES)
        self.controls = frozenset(tensor.name for tensor in controls)
        self._spec = ModelSpec(model.tensors + controls)
        self._stored = StoredArrays(state_dir, "open-round", self._spec, lambda path: None)
        self._old = StoredArrays(state_dir, "unfinished", model, lambda path: None)

    def save(self, round: int, trained: Arrays) -> None:
        """Store the tensors, unless the disk fails: the program should still get its model."""
        with suppress(StoreError), self._stored.draft(round) as write:
            write_tensors(self._spec, trained, write)

    def has_round(self, round: int) -> bool:
        """Whether this round has a file in either format, even a damaged one."""
        return any(each.last_before(round + 1) == round for each in (self._stored, self._old))

    def load(self, round: int) -> Arrays | None:
        """Return the tensors of this round; None if there are none, or they are damaged."""
        return _load(self._stored, round)

    def load_old_format(self, round: int) -> Arrays | None:
        """As ``load``, from ``<state>/unfinished``, which has no more than a checkpoint has."""
        return _load(self._old, round)

    def clear(self) -> None:
        """Delete the tensors of all rounds."""
        self._stored.clear()
        self._old.clear()


def _load(stored: StoredArrays, round: int) -> Arrays | None:
    return stored.load_before(round + 1) if stored.last_before(round + 1) == round else None

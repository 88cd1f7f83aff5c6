"""`attach`: federates a training loop that the program already has."""

import math
import os
import sys
from collections.abc import Mapping
from types import TracebackType
from typing import Any

from p2pfl_torrent.config import ConfigSources
from p2pfl_torrent.core.errors import ConfigError, PeerStoppedError, SumError, UpdateError, quoted
from p2pfl_torrent.core.parsing.number_conversion import as_float, as_int
from p2pfl_torrent.integrations.epoch_schedule import EpochSchedule
from p2pfl_torrent.integrations.loop_means import LoopMeans
from p2pfl_torrent.integrations.loop_schedulers import list_schedulers
from p2pfl_torrent.integrations.round_counts import with_default_rounds
from p2pfl_torrent.integrations.sync_schedule import SyncSchedule
from p2pfl_torrent.integrations.training import Training
from p2pfl_torrent.learning.gradient_stats import GradientStats
from p2pfl_torrent.learning.ranks.rank_group import count_ranks
from p2pfl_torrent.learning.running_loss import RunningLoss
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.peer import DistributedPeer, Peer
from p2pfl_torrent.peer.entry_point import Addresses, Deadline, PeerPlan, given_arguments, plan_peer
from p2pfl_torrent.peer.member.inputs import metric_values
from p2pfl_torrent.peer.model.local_model import Evaluate
from p2pfl_torrent.peer.outputs.error_output import print_errors_briefly


class _Omitted(int):
    """A default value. Its type shows that the caller has passed no argument."""


_NO_CHECKPOINTS = _Omitted(0)
SAVED_COPY = "This site is a saved copy, and is in no swarm: call attach again."


def attach(
    model: Module | Peer | DistributedPeer,
    address: Addresses | None = None,
    *,
    num_samples: int,
    total_steps: int | None = None,
    epochs: int | None = None,
    sync: bool = False,
    steps_per_round: int | None = None,
    steps_done: int = _NO_CHECKPOINTS,
    epochs_done: int | None = None,
    scheduler: Any = None,
    peers: int | None = None,
    rounds: int | None = None,
    topology: str | None = None,
    importance: str | None = None,
    deadline: Deadline = ...,
    state_dir: str | os.PathLike[str] | None = None,
    site: str | None = None,
    listen: Addresses | None = None,
    config: ConfigSources | None = None,
    evaluate: Evaluate | None = None,
    optimizer: Any = None,
    gradients: GradientStats | None = None,
    **options: Any,
) -> Site:
    """Join a swarm now, and return a `Site` that exchanges the model from your own loop::

        steps = epochs * len(loader)
        site = attach(model, num_samples=len(data), total_steps=steps, epochs=epochs, sync=True)
        for epoch in range(epochs):
            for batch in loader:
                site.step(train(model, batch))
            site.sync()
            validate_and_save(model)

    Call it after you have loaded your checkpoint, and at every rank. The model then holds the
    swarm's weights, or still the checkpoint's if this site continues the round in which it was
    saved. A *step* is whatever you call ``Site.step`` after: a batch or an epoch.

    Unless you pass ``steps_per_round`` or ``rounds``, the sites agree on a number of rounds that
    suits their ``total_steps``, usually 100. Within a round, the model contains this site's own
    training, so call ``Site.sync`` before you validate or save.

    Args:
        model: any ``torch.nn.Module``. Or a peer inside its ``with`` block, for example after a
            ``sum``. If you keep a moving average,
            pass ``torch.nn.ModuleList([model, average])``.
        address: as ``join``.
        num_samples: this site's training samples, over all ranks: its weight in the average.
        total_steps: the whole loop's calls of ``Site.step``. The last one ends the last round.
        epochs: how many epochs these steps are. Each gets a round or more, unless there is noise or
            you set ``rounds``. Without ``total_steps``, each step is an epoch.
        sync: declares that the loop calls ``Site.sync`` once after each of its ``epochs``. That
            call then ends the epoch's last round, and the last call ends the run. ``total_steps``
            is only an estimate then.
        steps_per_round: the steps between two averages; with ``total_steps``, it gives the number
            of rounds. By default, ``total_steps`` is divided evenly among the rounds; without
            ``total_steps``, each step is a round.
        steps_done: the steps that the loaded checkpoint has done. A loop that can resume passes it
            at every start, also as 0: see ``Site.step``.
        epochs_done: with ``sync=True``, the calls of ``Site.sync`` before that checkpoint. A loop
            that can resume passes it at every start. It replaces ``steps_done``, unless the
            checkpoint is from within an epoch.
        scheduler: a learning rate scheduler, or a list of them. It is advanced past the steps that
            this site skips, as often as the loop would have stepped it.
        peers, rounds, topology, importance, deadline, state_dir, site, listen, config: as `join`.
        evaluate, optimizer, gradients: as `Peer`.
        options: further arguments of `Peer`, and keys with two underscores, as for `join`.

    Raises:
        ConfigError: an argument is wrong, or the loop does not fit the swarm's rounds.
        JoinError: the swarm cannot be joined.
    """
    options |= given_arguments(
        peers=peers, rounds=rounds, topology=topology, importance=importance, deadline=deadline,
        state_dir=state_dir, listen=listen, config=config, evaluate=evaluate, optimizer=optimizer,
        gradients=gradients, site=site,
    )  # fmt: skip
    if isinstance(model, Module) and options.get("show_progress", True):
        print_errors_briefly()
    num_samples = _count("num_samples", num_samples, least=0)
    has_checkpoints = steps_done is not _NO_CHECKPOINTS
    steps_done = _count("steps_done", steps_done, least=0)
    if steps_per_round is not None:
        steps_per_round = _count("steps_per_round", steps_per_round, least=1)
    schedulers = list_schedulers(scheduler)
    if total_steps is not None:
        total_steps = _count("total_steps", total_steps, least=1)
    if epochs is not None:
        epochs = _count("epochs", epochs, least=1)
        total_steps = total_steps or epochs
        if total_steps < epochs:
            raise ConfigError(
                f"total_steps is {total_steps}, which is less than a step for each of {epochs} "
                "epochs: pass the calls of site.step() in the whole loop."
            )
    elif sync:
        raise ConfigError("sync=True needs epochs=, the number of calls of site.sync().")
    if epochs_done is not None:
        epochs_done = _count("epochs_done", epochs_done, least=0)
        if not (sync and epochs and total_steps and epochs_done <= epochs):
            raise ConfigError(f"epochs_done={epochs_done} needs sync=True, and as many epochs=.")
        if not has_checkpoints:
            steps_done = math.ceil(epochs_done * total_steps / epochs)
        has_checkpoints = True
    elif sync and has_checkpoints:
        raise ConfigError(
            "With sync=True, steps_done does not show the checkpoint's epoch, since epochs may "
            "differ in length: pass epochs_done=, the calls of site.sync() before the checkpoint."
        )
    peer: Peer | DistributedPeer | PeerPlan
    if isinstance(model, (Peer, DistributedPeer)):
        if address or options:
            name = min(options, default="address")
            raise ConfigError(f"attach got a peer, so it takes no {name}: pass that to join.")
        peer, processes = model, 1
    else:
        peer = plan_peer(attach, model, address, **options)
        processes = count_ranks()
        if total_steps is not None:
            peer = with_default_rounds(peer, total_steps, steps_per_round, epochs)
    rounds = rounds or options.get("federate__total_round_num")
    knows_rounds = bool(steps_per_round or rounds or sync) or peer is model
    schedule = (EpochSchedule if sync else SyncSchedule)(
        peer,
        steps_per_round,
        total_steps,
        num_samples,
        epochs=epochs,
        knows_rounds=knows_rounds,
        has_checkpoints=has_checkpoints,
        schedulers=schedulers,
    )
    training = Training(
        peer.model,
        samples=lambda: None,
        epoch=math.inf,
        total=schedule.planned_steps,
        processes=processes,
        step=steps_done,
        epochs_done=epochs_done or 0,
        skip=schedule.advance_schedulers,
    )
    schedule.begin(training)
    return Site(schedule, steps_done)


class Site:
    """A training loop's part in a swarm. `attach` creates it.

    If the process outlives a failed training, as a service does, write
    ``with attach(...) as site:``. The end of the block leaves the swarm. An exception in the block
    counts as a crash, so the others wait for this site to start again.

    Attributes:
        reports: the reports of all rounds so far.
    """

    def __init__(self, schedule: SyncSchedule, steps_done: int) -> None:
        self._schedule = schedule
        self._steps_done = steps_done if schedule.is_over else schedule.steps_done
        self._loss = RunningLoss()
        self._means = LoopMeans(schedule)
        self._is_closed = False
        self.reports = schedule.reports

    def __copy__(self) -> Site:
        return self  # there is only one peer

    def __deepcopy__(self, memo: object) -> Site:
        return self

    def __reduce__(self) -> tuple[type[Site], tuple[int, bool]]:
        return SavedSite, (self._steps_done, self.is_finished)

    def __enter__(self) -> Site:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        if error is None:
            self._schedule.end(None)
        else:
            self._schedule.allow_early_end()  # the error decides the exit code
            self._schedule.close(error)  # no warning: it would outlast a successful retry

    @property
    def steps_done(self) -> int:
        """The steps so far, with those of the rounds that this site has skipped."""
        return self._steps_done

    @property
    def is_finished(self) -> bool:
        """Whether the loop can end: the last round is over, or the other sites have left."""
        return self._schedule.is_over and not self._schedule.awaits_restart

    @property
    def is_between_rounds(self) -> bool:
        """Whether the model is the swarm's, so that this is the time to validate and save it.

        That is so at the start of a round, and after the last. It is not after a round that had too
        few members, nor with ``federate.overlap`` between the first step and the last.
        """
        self._schedule.trust_validation()
        return self._schedule.has_aggregate

    @property
    def peer(self) -> Peer | DistributedPeer:
        """The peer, for calls such as ``sum``; `PeerStoppedError` once it has left the swarm."""
        if not self._schedule.is_in_swarm:
            raise self._schedule.stranding_error() or PeerStoppedError(
                "This site has left the swarm: make this call before site.close()."
            )
        return self._schedule.peer

    def step(self, loss: Any = None) -> int:
        """Count a step, and exchange the model if the step ends a round.

        Call it after each step, also for a batch that the loop skips. When it ends the last round,
        it loads the final model. Each later call loads that model again, until ``close``.

        If other sites stay away and too few remain, this site is *stranded*: the call loads the
        last average, and the run stays unfinished.

        Args:
            loss: a number or a tensor. A round's report has the mean over its steps, at rank 0.

        Returns:
            ``steps_done``. It jumps ahead after a short round, if this site has missed rounds or
            was not drawn for them, or if the run has stopped early. Set your loop's counter to it
            if you can.

        Raises:
            PeerStoppedError: too few sites are left to finish the run. In a loop with
                ``steps_done`` that has steps left, the next call raises this, so that the loop can
                save its checkpoint.
            ConfigError: the loop trains on well beyond the steps of all rounds.
            P2PFLError: as ``Peer.exchange``.
        """
        schedule = self._schedule
        count = self._steps_done + 1
        if not self._is_closed:
            self._check_attached()
            if schedule.is_over:
                self._means.record_spare_step()
            self._add_loss(loss)
            is_over = schedule.step(self._loss.take_own_mean)
            skips_rest = is_over and not schedule.awaits_restart
            count = max(count, schedule.planned_steps if skips_rest else schedule.steps_done)
        self._steps_done = count
        return count

    def sync(self) -> None:
        """End the round now, and return when the model is the swarm's.

        Call it before you validate or save, and at every rank.

        With ``sync=True``, call it once after each epoch. All sites then get the same model,
        whatever their steps. Otherwise call it after any step: sites with equal steps and
        calls get the same model. Between two rounds, and after the last, it then returns at once.

        With ``federate.overlap``, it also waits for the exchange that is under way.

        Raises:
            ConfigError: the calls do not fit ``epochs``, or would use up the rounds. Or, with
                secure sums or noise, a round would lack this site's training.
            P2PFLError: as ``step``.
        """
        if not self._is_closed:
            self._check_attached()
            self._schedule.sync(self._loss.take_own_mean)
            self._follow_count()

    def _follow_count(self) -> None:
        self._steps_done = max(self._steps_done, self._schedule.steps_done)

    def _check_attached(self) -> None:
        if not self._schedule.has_peer:
            raise PeerStoppedError(
                "This site has left the swarm, because attach was called again in its thread. "
                "To exchange several models, attach one torch.nn.ModuleList of them."
            )

    def _add_loss(self, loss: Any) -> None:
        try:
            if loss is not None:
                self._loss.add(loss)
        except TypeError, ValueError:
            raise UpdateError(
                f"The loss is {quoted(loss)}: give site.step a number, a tensor or nothing."
            ) from None

    def mean(self, value: Any, weight: float = 1) -> float:
        """Return the weighted mean of a number over all sites, such as a validation's loss::

            loss = site.mean(validate(model), weight=len(held_out))

        All sites get the same result, so their schedulers, best checkpoints and early stopping
        agree. Every site calls this at the same place: after ``sync``, or after the loop. There it
        waits until each site has called it, has closed or has exited.

        If the mean lacks a site, all sites warn. If no other site takes part, it warns and returns
        NaN: it never returns this site's value in place of the swarm's.

        Args:
            value: a number, or a tensor with one. It is ignored if the weight is 0. If it is NaN or
                infinite, all sites get NaN.
            weight: usually the number of samples behind the value.

        Raises:
            SumError: the call is within a round, or the other sites make none at this place.
            P2PFLError: as ``Peer.sum``, on which it is built.
        """
        number = as_float(value)
        share = as_float(weight)
        if number is None or share is None or share < 0:
            raise SumError(
                f"site.mean got {quoted(value)} with the weight {quoted(weight)}: pass a single "
                "number, and a weight of 0 or more."
            )
        mean = self._means.mean(number, share, self._loss.take_own_mean)
        self._follow_count()
        return mean

    def share_metrics(self, metrics: Mapping[str, float]) -> None:
        """Share the results of a validation that ``federate.shared_metrics`` names.

        They count only right after a round whose number is a multiple of
        ``federate.evaluate_every``.
        """
        self._schedule.evaluated(metric_values(metrics))

    def close(self) -> None:
        """Leave the swarm, with a warning if that is within a round. Then ``step`` only counts.

        Call this if the program leaves the loop early on purpose, or its exit code is not 0. Also
        call it before you tune the final model. During an exception, as in a ``finally`` clause,
        the site leaves at once, and the others learn that it has failed or was stopped.
        """
        self._schedule.allow_early_end()
        if not self._is_closed:
            self._is_closed = True
            self._schedule.end(sys.exc_info()[1], is_meant=True)


class SavedSite(Site):
    """What a framework gets back that has pickled a `Site` with its model. It has no swarm."""

    def __init__(self, steps_done: int, is_finished: bool) -> None:
        self._steps_done = steps_done
        self._is_finished = is_finished
        self._is_closed = True
        self.reports = []

    @property
    def steps_done(self) -> int:
        return self._steps_done

    @property
    def is_finished(self) -> bool:
        return self._is_finished

    @property
    def is_between_rounds(self) -> bool:
        return self._is_finished

    @property
    def peer(self) -> Peer | DistributedPeer:
        raise PeerStoppedError(SAVED_COPY)

    def step(self, loss: Any = None) -> int:
        if not self._is_finished:  # the program would train alone without noticing
            raise PeerStoppedError(SAVED_COPY)
        self._steps_done += 1
        return self._steps_done

    def sync(self) -> None:
        if not self._is_finished:
            raise PeerStoppedError(SAVED_COPY)

    def share_metrics(self, metrics: Mapping[str, float]) -> None:
        pass

    def mean(self, value: Any, weight: float = 1) -> float:
        raise PeerStoppedError(SAVED_COPY)

    def close(self) -> None:
        pass


def _count(name: str, value: object, *, least: int) -> int:
    count = as_int(value)
    if count is None or count < least:
        raise ConfigError(f"{name} is {quoted(value)}: pass a whole number, {least} or more.")
    return int(count)

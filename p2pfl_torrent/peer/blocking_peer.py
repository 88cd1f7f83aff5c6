"""`Peer`: a peer in an ordinary, blocking training program."""

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import TracebackType
from typing import Any

from p2pfl_torrent.core.errors import PeerStoppedError
from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.round.round_runner import ExchangeResult
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.value_sums.messages import Result
from p2pfl_torrent.peer.base_peer import BasePeer
from p2pfl_torrent.peer.member.inputs import (
    metric_values,
    sample_count,
    training_steps,
)
from p2pfl_torrent.peer.model.network_thread import NetworkThread
from p2pfl_torrent.peer.model.weak_calls import weakly
from p2pfl_torrent.peer.output_link import OutputLink
from p2pfl_torrent.peer.progress_output import EXCHANGING, JOINING, LEAVING, SUMMING
from p2pfl_torrent.peer.restart_link import RestartLink
from p2pfl_torrent.peer.schedule_link import PeerCalls, ScheduleLink
from p2pfl_torrent.peer.settled_peers import add_settled
from p2pfl_torrent.peer.site_parts import SiteParts
from p2pfl_torrent.peer.stop_link import StopLink
from p2pfl_torrent.peer.sum_arguments import SumArguments
from p2pfl_torrent.peer.sum_result import SumResult
from p2pfl_torrent.store import StoreError

PROGRESS_INTERVAL = 0.1  # seconds between two reports of training progress


class Peer(BasePeer):
    """A member of a swarm, for a training loop that blocks.

    ``with Peer(...)`` joins the swarm and loads the common start weights into ``model``. The
    network runs in its own thread, so the peer also uploads while the loop trains. At the end of
    the block, the peer uploads what its neighbours still need, then leaves the swarm. If the block
    raises an exception, such as KeyboardInterrupt or SystemExit, it leaves at once. Otherwise
    ``model`` then holds the swarm's last aggregate, also if the loop ended early, or a
    `P2PFLWarning` says what it holds instead.

    Args:
        config: a dictionary such as ``{"peers": 4, "rounds": 20, "deadline": 10}``, the path of a
            YAML file, a `PeerConfig`, or a list of these, in which later keys replace earlier ones.
        model: any ``torch.nn.Module``. Its ``state_dict`` is exchanged, except for what
            ``chunk.include``, ``exclude`` and ``norm_policy`` leave out.
        evaluate: returns the model's scores, which the report shows for before and after each
            merge (see ``federate.evaluate_every``). So it also gets this site's own model, and
            should not keep a best checkpoint.
            It is called in the thread that calls ``exchange``, which also raises its errors.
            An error after the merge does not undo the round. The model's mode and running
            statistics, and torch's random state, are restored after each call.
        optimizer: one, or a list of all; needed by ``federate.adam_correction``,
            ``federate.drift_correction`` and ``federate.on_merge: reset``. The peer also warns if
            one has copies of the weights, with which it would undo each average,
            or trains tensors outside the model.
        calibration: batches, required by ``chunk.norm_policy: recalibrate``.
        gradients: `GradientStats` of the model and optimizer. Required by the importance methods
            ``magnitude``, ``snip`` and ``fisher``, and by ``adaptive`` if it uses one of them. With
            it, ``auto`` chooses a method by the model's architecture.
        controls: `Scaffold` of the model and optimizer, for ``federate.aggregator: scaffold``.
        on_address: called with each of ``addrs`` as soon as the peer listens, for example
            ``print``. Joining waits for other peers, which may need this address. It is called in
            the network's thread.
        show_progress: show what the peer waits for, a bar for downloads, and a line for each round,
            on standard error or in the notebook. A file or pipe gets plain lines. A `P2PFLError`
            that ends the program is printed as one line; ``python -X dev`` keeps its traceback.
        same: what must be equal at all sites, such as ``{"classes": names, "columns": columns}``. A
            site with other values than the swarm's cannot join. Labels in the model, such as
            ``config.id2label``, are compared too; ``{"id2label": None}`` turns that off.
            So are the settings of torch's layers, unless you pass ``{"layers": None}``.

    Raises:
        ConfigError: the configuration does not fit the arguments.
    """

    def _prepare(self) -> None:
        self._thread = NetworkThread(self._runner.run)
        self._progress_at = 0.0
        self._parts = SiteParts(
            self._model, self._runner, self._restart, self._output, self._thread, self._feed
        )
        self._is_settled = False
        calls = PeerCalls(
            leave=partial(weakly(self.__exit__), None, None, None),
            settle=weakly(self._settle),
            await_average=weakly(self._await_average),
            sum=partial(weakly(self._sum), is_checked=False),
        )
        self.schedule_link = ScheduleLink(self._parts, self._origins, calls)
        self.output_link = OutputLink(self._parts)
        self.stop_link = StopLink(self._parts)
        self.restart_link = RestartLink(self._parts)

    def __enter__(self) -> Peer:
        self._origins.enter_block()
        self._thread.start()
        try:
            with self._output.shown(JOINING):
                self._thread.wait_until_joined(self._check_joining)  # it can take a day
            self._thread.raise_if_interrupted()
            if self._thread.error is None:
                with self._reading_state():
                    self._load_start()
            self._feed.warnings.issue()
        except BaseException:  # such as Ctrl-C; the block is not entered, so no __exit__ follows
            self._leave_at_once()
            raise
        if (error := self._thread.error) is not None:
            self._leave_at_once()
            raise error
        return self

    def _check_joining(self) -> None:
        self._feed.warnings.issue()
        if (error := self._runner.overdue_failure()) is not None:
            self._thread.is_abandoned = True
            raise error

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        thread = self._thread
        if thread.is_forked:  # a child leaves the peer to its parent
            return
        if self._is_settled:
            thread.finish(lambda: None)
            return
        if thread.is_interrupted or (kind is None and thread.is_away):
            error = SystemExit()
            kind = SystemExit
        self._runner.failure = error
        try:
            with self._output.shown(LEAVING if kind is None else ""):
                if kind is None:
                    self._leave_in_order()
                else:
                    self._leave_at_once()
        except BaseException:  # Ctrl-C during the last uploads
            self._leave_at_once()
            raise
        if kind is None and thread.error is not None:
            raise thread.stopped_error() from thread.error
        try:
            if self._runner.has_member:
                self.output_link.correct_report(self._member.departure.adopted)
                self._load_final(has_failed=kind is not None)
        finally:
            self._feed.warnings.issue()

    def _settle(self) -> bool:
        """As the end of the block, but stay connected if sums can follow. Returns whether so."""
        member = self._member
        if not member.can_settle or self._thread.is_interrupted:
            self.__exit__(None, None, None)
            return False
        self._model.end_corrections()
        try:
            with self._output.shown(LEAVING):
                self._thread.call(member.settle)
            self._score_adopted()
        except BaseException:  # Ctrl-C during the last uploads
            self._leave_at_once()
            raise
        if member.departure.is_apart:  # there is nobody to stay for
            self.__exit__(None, None, None)
            return False
        self._release()
        self._is_settled = True
        add_settled(self._thread, self._runner.local.state_dir)
        try:
            self.output_link.correct_report(member.departure.adopted)
            self._load_final(has_failed=False)
        finally:
            self._feed.warnings.issue()
        return True

    def _leave_in_order(self) -> None:
        """Upload what the neighbours still need, and leave."""
        self._model.end_corrections()
        self._thread.finish(self._score_adopted)
        self._release()

    def _leave_at_once(self) -> None:
        self._model.end_corrections()
        self._thread.cancel()
        self._release()

    @contextmanager
    def _reading_state(self) -> Iterator[None]:
        """Surround reads of the state directory, which ``stop`` may close at any moment."""
        try:
            yield
        except StoreError:
            self._thread.raise_if_interrupted()
            raise

    def stop(self) -> None:
        """Make this peer leave the swarm as after Ctrl-C, and return without waiting for that.

        Any thread or signal handler may call this, at any time and more than once. Joining,
        ``rounds``, ``progress``, ``exchange`` and ``sum`` then raise `PeerStoppedError`, also if
        they are waiting. The end of the block raises nothing, and no longer waits for the others.

        A new peer with the same ``storage.state_dir`` resumes the run.
        """
        self._thread.interrupt()

    def rounds(self) -> Iterator[int]:
        """Yield the number of each round to train, until the last. Call ``exchange`` once for each.

        Numbers are skipped when this peer catches up with the others. A number is repeated if no
        other member took part. The rounds end early if ``privacy.max_epsilon`` is reached,
        by ``federate.patience``, or by the file ``go-on`` while too few members are left.
        """
        self._thread.running_token()
        return self._rounds_until_stopped()

    def _rounds_until_stopped(self) -> Iterator[int]:
        for round in self._member.rounds():
            self._thread.raise_if_interrupted()
            yield round

    def exchange(self, num_samples: int, metrics: Mapping[str, float] | None = None) -> RoundReport:
        """Share the model's weights, and replace them in place by the swarm's aggregate.

        Blocks until the round is closed: when the updates of all live members have arrived, or at
        the deadline. An extension and the download of the others' result can follow a deadline; see
        "When exchange returns" in docs/reference/failures.md.

        With ``federate.overlap``, it blocks until the previous round is closed and returns that
        round's report. The model then holds that round's aggregate plus what this peer has learned
        since. The last round is always waited for.

        If this peer is too slow for a deadline, the call hands in its weights in the round that is
        open by then, and reports that round. After the last round, it only loads the final model,
        unless other members call it too and the mode is not ``reduce``.

        Args:
            num_samples: number of training samples behind the update: its weight in the average.
                Any type of whole number. With 0, this peer shares nothing and receives the others'
                average.
            metrics: numbers to store in the report, such as the training loss.

        Raises:
            UpdateError: the weights contain NaN or infinity, or ``num_samples`` is out of range.
                Or the program trains what is not exchanged, such as a copy of the model.
            ModelMismatchError: this peer keeps computing another model than the other members.
            ConfigError: the importance method needs gradients, and ``gradients`` has recorded none.
                Nothing was shared.
            PeerStoppedError: the network has failed, or ``stop`` was called.
        """
        self._thread.running_token()
        self._thread.raise_if_interrupted()
        samples = sample_count(num_samples)
        values = metric_values(metrics)
        before = self._score_if_due()
        arrays = self._read_update(samples)
        self._feed.warnings.issue()  # before the update leaves: a filter may turn them into errors
        with self._output.shown(EXCHANGING):
            result = self._thread.call(self._member.exchange, arrays, samples, values)
        return self._take_result(result, before)

    def _await_average(self) -> RoundReport | None:
        """Load the average of the round that overlap has left under way, if there is one."""
        before = self._score_if_due()
        with self._output.shown(EXCHANGING):
            result = self._thread.call(self._member.await_average)
        if result is None:
            return None
        if self._member.ending is not None:  # there is no training to keep for a restart
            return result.report
        return self._take_result(result, before)

    def _take_result(
        self, result: ExchangeResult, before: Mapping[str, float] | None
    ) -> RoundReport:
        finished = partial(self._thread.call_soon, self._member.reports.finished)
        with self._reading_state():
            report = self._apply_result(result, before, finished)
        self._output.show_round(report)
        self._feed.warnings.issue()
        return report

    def sum(
        self, values: Mapping[str, Any], *, show: Mapping[str, float] | None = None, name: str = ""
    ) -> SumResult:
        """Return the exact sum of each named value over all members, such as counts or scores.

        Every member calls this at the same place of its program: before, inside or after the loop
        over ``rounds``. It waits for the other members as long as a round
        would. A member that restarts or joins later gets the same result from the same
        call, and a warning if its values have changed. ``federate.secure_sums`` masks the values.

        Args:
            values: numbers, numpy arrays, tensors and pandas objects: 300,000 values at most, with
                the same names, shapes and labels at every member. With ``{}``, this member only
                gets the others' sum.
            show: up to 32 numbers that are neither summed nor masked. All members get them under
                this site's name.
            name: tells this sum from others. Calls with different names are never added up, and
                never get each other's stored results. Name the sums that a site may leave out.

        Raises:
            SumError: a value is not finite or too large, and nothing was shared; the names, shapes
                or labels differ from most members'; the swarm adds noise; or too few members took
                part. Inside the loop, too few members give a warning and this site's values.
            PeerStoppedError: the network has failed, or ``stop`` was called. Or, with overlap, a
                site with ``attach`` or a callback is stranded in the round before.
        """
        arguments = SumArguments(values, show, self._origins.current(name))
        return arguments.convert(self._sum(arguments), self.config)

    def _sum(self, arguments: SumArguments, *, is_checked: bool = True) -> Result:
        self._thread.running_token()
        self._thread.raise_if_interrupted()
        with self._output.shown(SUMMING):
            result = self._thread.call(
                self._member.sum,
                arguments.arrays,
                arguments.shown,
                arguments.origin,
                arguments.labels,
                is_checked,
            )
        self._feed.warnings.issue()
        return result

    def restore_weights(self) -> bool:
        """Load the weights that this round starts from again, or the final ones after the last.

        Call this after you have loaded a checkpoint of your own in the block. It does nothing if
        only the model had those weights, as in a round that is repeated.

        Returns:
            Whether the model was changed.

        Raises:
            P2PFLError: the file of those weights is damaged. The model stays as it is.
        """
        self._thread.running_token()
        member = self._member
        if (final := member.final_weights) is not None:  # a temporary state directory is gone
            final.check()
            return self._model.restore(final.weights)
        return self._model.restore(member.start_weights())

    def progress(self, done: int, total: int, loss: float | None = None) -> None:
        """Report this round's training progress, in batches, epochs or any other unit."""
        self._thread.raise_if_interrupted()
        self._member.work.report(done, total)
        # Each call wakes the network's thread, which interrupts the training loop. Ten calls a
        # second are as many as a viewer can see.
        now = time.monotonic()
        if done >= total or now - self._progress_at >= PROGRESS_INTERVAL:
            self._progress_at = now
            self._thread.call_soon(self._member.progress, *training_steps(done, total, loss))

    def statistics(self) -> PeerStatistics:
        """Return a snapshot of this peer's current state."""
        return self._thread.call_sync(lambda: self._member.statistics())

    def snapshot(self) -> PeerStatistics | None:
        """``statistics``, or None if the peer is not running: for recorders in other threads."""
        if not self._thread.has_joined:
            return None
        try:
            return self.statistics()
        except PeerStoppedError:
            return None

"""`Peer`: a peer in an ordinary, blocking training program."""

from __future__ import annotations

import gc
import os
import threading
import time
import weakref
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import TracebackType
from typing import Any, TypeVar, cast

import trio
from outcome import Error, Outcome, Value

from p2pfl_torrent.config import ConfigSources, PeerConfig
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.errors import PeerStoppedError as PeerStoppedError
from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.value_sums.messages import Result
from p2pfl_torrent.learning.corrections.scaffold import Scaffold
from p2pfl_torrent.learning.gradient_stats import GradientStats
from p2pfl_torrent.learning.optimizers import Optimizers
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.peer.member.inputs import (
    explains_settings,
    metric_values,
    sample_count,
    training_steps,
)
from p2pfl_torrent.peer.model.local_model import Evaluate, LocalModel
from p2pfl_torrent.peer.model.weak_calls import weakly
from p2pfl_torrent.peer.node.event_feed import DEFAULT_BACKLOG, Subscription
from p2pfl_torrent.peer.peer_parts import PeerParts
from p2pfl_torrent.peer.peer_runner import run_peer
from p2pfl_torrent.peer.progress_output import EXCHANGING, JOINING, LEAVING, SUMMING
from p2pfl_torrent.peer.schedule_link import ScheduleLink
from p2pfl_torrent.peer.sum_result import CallOrigins, SumArguments, SumResult
from p2pfl_torrent.runlog.sources.user_warnings import warn_user
from p2pfl_torrent.store import StoreError

T = TypeVar("T")

_ended_peers: weakref.WeakSet[Peer] = weakref.WeakSet()

SIGNAL_LATENCY = 0.2  # seconds after which Ctrl-C is noticed at the latest
PROGRESS_INTERVAL = 0.1  # seconds between two reports of training progress

STOPPED = (
    "This peer was stopped on request. To resume, start a new one with the same storage.state_dir."
)
IN_TRIO_TASK = (
    "Peer blocks its thread, so its calls fail in a trio task: use `async with AsyncPeer(...)`,"
    " or run the whole with block in trio.to_thread.run_sync."
)


class Peer:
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

    @explains_settings
    def __init__(
        self,
        config: ConfigSources,
        model: Module,
        *,
        evaluate: Evaluate | None = None,
        optimizer: Optimizers | None = None,
        calibration: Iterable[Any] | None = None,
        gradients: GradientStats | None = None,
        controls: Scaffold | None = None,
        on_address: Callable[[str], object] | None = None,
        show_progress: bool = False,
        same: Mapping[str, Any] | None = None,
    ) -> None:
        _free_ended_peers()
        self._token: trio.lowlevel.TrioToken | None = None
        self._parts = PeerParts(
            config,
            model,
            weakly(self._current_token),
            self._make_local_model,
            evaluate=evaluate,
            optimizer=optimizer,
            calibration=calibration,
            gradients=gradients,
            controls=controls,
            on_address=on_address,
            show_progress=show_progress,
            same=same,
        )
        self._model = self._parts.model
        self._inner = self._parts.inner
        self._output = self._parts.output
        self._origins = CallOrigins()
        self._thread = threading.Thread(target=self._run, name="p2pfl-torrent", daemon=True)
        self._ready = _Flag()
        self._has_left = _Flag()
        self._is_scored = trio.Event()
        self._inner.before_close = self._wait_for_scores
        self._ended = _Flag()
        self._is_ending = False
        self._process = os.getpid()
        self._calls: trio.Nursery | None = None
        self._stop = trio.Event()
        self._interruption = self._parts.interruption
        self._scope = self._interruption.scope
        self._error: BaseException | None = None
        self._progress_at = 0.0
        leave = partial(weakly(self.__exit__), None, None, None)
        self.schedule_link = ScheduleLink(self._parts, self._origins, leave)

    def _current_token(self) -> trio.lowlevel.TrioToken | None:
        return self._token

    def _make_local_model(self, config: PeerConfig, model: Module, **options: Any) -> LocalModel:
        return LocalModel(config, model, **options)

    # --- the network's thread ----------------------------------------------------------------

    def _run(self) -> None:
        try:
            trio.run(self._main)
        except BaseException as error:  # noqa: BLE001 - passed to the user's thread, which raises it
            self._error = error
        finally:
            _ended_peers.add(self)
            self._ready.set()
            self._ended.set()
            self._has_left.set()

    async def _wait_for_scores(self) -> None:
        """Keep the logs open while the user's thread scores an adopted model."""
        self._has_left.set()
        await self._is_scored.wait()

    async def _main(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        with self._scope:
            if self._is_ending or self._interruption.has_happened:
                self._scope.cancel()
            async with run_peer(self._inner):
                async with trio.open_nursery() as self._calls:
                    self._ready.set()
                    await self._stop.wait()
                    self._calls.cancel_scope.cancel()
        del self  # a cancellation leaves this frame in a cycle, which would keep the model

    async def _run_in_nursery(
        self, function: Callable[..., Awaitable[T]], args: tuple[object, ...]
    ) -> Outcome[T] | None:
        """Run a user's call and return its outcome; None if the peer ended first.

        It runs in a nursery inside the peer, so that it ends, with all its threads, before anything
        that it uses is closed. By itself, trio would run it as a system task, which could outlive
        what it uses.
        """
        result: Outcome[T] | None = None
        over = trio.Event()

        async def run() -> None:
            nonlocal result
            try:
                result = Value(await function(*args))
            except Exception as error:  # noqa: BLE001 - raised in the user's thread
                result = Error(error)
            finally:
                over.set()

        if self._calls is None or self._calls.cancel_scope.cancel_called:
            return None
        self._calls.start_soon(run)
        await over.wait()
        return result

    # --- the user's thread -------------------------------------------------------------------

    def _call(self, function: Callable[..., Awaitable[T]], *args: object) -> T:
        """Run an async function in the network's thread and wait for its result."""
        _refuse_trio_task()
        try:
            result = trio.from_thread.run(
                self._run_in_nursery, function, args, trio_token=self._running_token()
            )
        except (trio.RunFinishedError, trio.Cancelled):
            result = None
        if result is None:
            raise self._stopped_error()
        return cast("T", result.unwrap())

    def _running_token(self) -> trio.lowlevel.TrioToken:
        if self._token is None:
            raise PeerStoppedError("This peer is not running: use it in a with block.")
        if self._process != os.getpid():
            raise PeerStoppedError("This is a forked process: use the peer only in its parent.")
        return self._token

    def _stopped_error(self) -> PeerStoppedError:
        _wait(self._ended)
        if self._error is not None:
            return PeerStoppedError(f"This peer has stopped: {str(self._error).rstrip('.')}.")
        if self._interruption.has_happened:
            return PeerStoppedError(STOPPED)
        return PeerStoppedError("This peer has stopped: make this call inside its with block.")

    def _raise_if_stopped(self) -> None:
        if self._interruption.has_happened:
            raise PeerStoppedError(STOPPED)

    @contextmanager
    def _reading_state(self) -> Iterator[None]:
        """Surround reads of the state directory, which ``stop`` may close at any moment."""
        try:
            yield
        except StoreError:
            self._raise_if_stopped()
            raise

    def __enter__(self) -> Peer:
        self._origins.enter_block()
        if self._thread.ident is not None:
            raise PeerStoppedError("This peer has been started before: make a new one.")
        self._process = os.getpid()
        if _is_in_trio_task():  # no error, since the block may leave its calls to a thread
            warn_user(IN_TRIO_TASK)
        try:
            self._thread.start()
        except BaseException:
            self._is_ending = True  # in case the thread did start
            raise
        try:
            with self._output.shown(JOINING):
                while not self._ready.wait(SIGNAL_LATENCY):
                    self._issue_warnings()  # joining can take a day
            self._raise_if_stopped()
            if self._error is None:
                with self._reading_state():
                    self._parts.load_start()
            self._issue_warnings()
        except BaseException:  # such as Ctrl-C; the block is not entered, so no __exit__ follows
            self._end(self._scope.cancel)
            raise
        if self._error is not None:
            _wait(self._ended)
            self._parts.release()
            raise self._error
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._process != os.getpid():  # a forked child leaves the peer to its parent
            return
        if self._interruption.has_happened or (kind is None and self._interruption.is_away):
            error = SystemExit()
            kind = SystemExit
        self._inner.failure = error
        try:
            # After an error leave at once; otherwise upload first what the neighbours still need.
            with self._output.shown(LEAVING if kind is None else ""):
                if kind is None:
                    self._finish()
                else:
                    self._end(self._scope.cancel)
        except BaseException:  # Ctrl-C during these uploads
            self._end(self._scope.cancel)
            raise
        if kind is None and self._error is not None:
            raise self._stopped_error() from self._error
        self.schedule_link.correct_report(self._inner.adopted)
        try:
            self._parts.end(has_failed=kind is not None)
        finally:
            self._issue_warnings()

    def stop(self) -> None:
        """Make this peer leave the swarm as after Ctrl-C, and return without waiting for that.

        Any thread or signal handler may call this, at any time and more than once. Joining,
        ``rounds``, ``progress``, ``exchange`` and ``sum`` then raise `PeerStoppedError`, also if
        they are waiting. The end of the block raises nothing, and no longer waits for the others.

        A new peer with the same ``storage.state_dir`` resumes the run.
        """
        self._interruption.interrupt()

    def _issue_warnings(self) -> None:
        self._inner.feed.warnings.issue()

    def _finish(self) -> None:
        """Leave in order, and score the final model if it was taken from other members."""
        self._request_end(self._stop.set)
        _wait(self._has_left)
        if not self._ended.is_set:
            self._parts.score_adopted()
        self._end(self._is_scored.set)

    def _request_end(self, stop: Callable[[], object]) -> None:
        self._model.corrections.close()
        self._is_ending = True
        if self._token is not None:
            try:
                self._token.run_sync_soon(stop)
            except trio.RunFinishedError:
                pass

    def _end(self, stop: Callable[[], object]) -> None:
        """Stop the network's thread, and wait until everything is closed."""
        self._request_end(stop)
        # Not only Thread.join: on Python 3.11, the thread counts as ended if Ctrl-C interrupts it.
        _wait(self._ended)
        self._thread.join()
        self._parts.release()

    @property
    def peer_id(self) -> str:
        """This peer's libp2p id."""
        return self._inner.peer_id

    @property
    def config(self) -> PeerConfig:
        """This peer's configuration."""
        return self._inner.config

    @property
    def model(self) -> Module:
        """The model whose weights are exchanged."""
        return self._model.model

    @property
    def addrs(self) -> tuple[str, ...]:
        """This peer's addresses, for the ``network.bootstrap`` of other peers.

        They end in the swarm's secret, unless that comes from ``security.secret`` or the variable
        ``P2PFL_TORRENT_SECRET``. So give them only to the other sites.
        """
        return self._inner.addrs

    @property
    def is_drawn(self) -> bool:
        """Whether this peer trains in the round that ``rounds`` has yielded: ``federate.sample``.

        If not, skip the training, and call ``exchange`` as usual. It then shares nothing.
        """
        return self._inner.is_drawn

    @property
    def is_due(self) -> bool:
        """Whether to skip this round's other steps, and call ``exchange``: ``federate.min_work``.

        Read it after each call of ``progress``. Without that key, it is always False.
        """
        return self._inner.check_due()

    def rounds(self) -> Iterator[int]:
        """Yield the number of each round to train, until the last. Call ``exchange`` once for each.

        Numbers are skipped when this peer catches up with the others. A number is repeated if no
        other member took part. The rounds end early if ``privacy.max_epsilon`` is reached,
        by ``federate.patience``, or by the file ``go-on`` while too few members are left.
        """
        self._running_token()
        return self._rounds_until_stopped()

    def _rounds_until_stopped(self) -> Iterator[int]:
        for round in self._inner.rounds():
            self._raise_if_stopped()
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
        unless other members call it too and the mode is ``swarm``, ``neighbour`` or ``fragment``.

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
        self._running_token()
        self._raise_if_stopped()
        samples = sample_count(num_samples)
        values = metric_values(metrics)
        before = self._parts.score_if_due()
        arrays = self._parts.read_update(samples, values.get("loss"))
        self._issue_warnings()  # before the update leaves: a filter may turn them into errors
        with self._output.shown(EXCHANGING):
            result = self._call(self._inner.exchange, arrays, samples, values)
        finished = partial(self._call_soon, self._inner.finished)
        with self._reading_state():
            report = self._parts.apply_result(result, before, finished)
        self._output.show_round(report)
        self._issue_warnings()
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

    def _sum(self, arguments: SumArguments) -> Result:
        self._running_token()
        self._raise_if_stopped()
        with self._output.shown(SUMMING):
            result = self._call(
                self._inner.sum,
                arguments.arrays,
                arguments.shown,
                arguments.origin,
                arguments.labels,
            )
        self._issue_warnings()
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
        self._running_token()
        return self._parts.restore_weights()

    def _call_soon(self, function: Callable[..., object], *args: object) -> None:
        try:
            self._running_token().run_sync_soon(function, *args)
        except trio.RunFinishedError:
            raise self._stopped_error() from None

    def progress(self, done: int, total: int, loss: float | None = None) -> None:
        """Report this round's training progress, in batches, epochs or any other unit."""
        self._raise_if_stopped()
        self._inner.work.report(done, total)
        # Each call wakes the network's thread, which interrupts the training loop. Ten calls a
        # second are as many as a viewer can see.
        now = time.monotonic()
        if done >= total or now - self._progress_at >= PROGRESS_INTERVAL:
            self._progress_at = now
            self._call_soon(self._inner.progress, *training_steps(done, total, loss))

    def statistics(self) -> PeerStatistics:
        """Return a snapshot of this peer's current state."""
        _refuse_trio_task()
        try:
            return trio.from_thread.run_sync(
                self._inner.statistics, trio_token=self._running_token()
            )
        except (trio.RunFinishedError, trio.Cancelled):
            raise PeerStoppedError("This peer has stopped.") from None

    def snapshot(self) -> PeerStatistics | None:
        """``statistics``, or None if the peer is not running: for recorders in other threads."""
        if self._token is None or not self._ready.is_set or self._error is not None:
            return None
        try:
            return self.statistics()
        except PeerStoppedError:
            return None

    def events(self, backlog: int = DEFAULT_BACKLOG) -> Subscription:
        """Return all events from now on, as a blocking iterator to use in another thread."""
        return self._inner.feed.subscribe(backlog)


def _is_in_trio_task() -> bool:
    try:
        trio.lowlevel.current_task()
    except RuntimeError:
        return False
    return True


def _refuse_trio_task() -> None:
    if _is_in_trio_task():
        raise ConfigError(IN_TRIO_TASK)


class _Flag:
    """A ``threading.Event`` that survives Ctrl-C.

    KeyboardInterrupt can leave an event's lock held, after which all its methods block forever.
    """

    def __init__(self) -> None:
        self.is_set = False
        self._gate = threading.Lock()
        self._gate.acquire()

    def set(self) -> None:
        if not self.is_set:
            self.is_set = True
            self._gate.release()

    def wait(self, seconds: float) -> bool:
        if not self.is_set:
            self._gate.acquire(timeout=seconds)
        return self.is_set


def _wait(event: _Flag) -> None:
    """Wait for an event in the user's thread, and react to Ctrl-C meanwhile.

    Python runs signal handlers only in the main thread, between two instructions. If the kernel
    delivers the signal to another thread, a wait without a timeout is not interrupted.
    """
    while not event.wait(SIGNAL_LATENCY):
        pass


def _free_ended_peers() -> None:
    """Free the buffers and mapped checkpoints of ended peers that the program no longer refers to.

    A peer's parts refer to each other, and Python seldom searches old objects for such cycles.
    """
    if _ended_peers:
        _ended_peers.clear()
        gc.collect()

"""Runs trio for a blocking peer, in a thread that the program's own threads can call and stop."""

import gc
import os
import threading
import weakref
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from typing import cast

import trio
from outcome import Error, Outcome, Value

from p2pfl_torrent.core.errors import ConfigError, PeerStoppedError
from p2pfl_torrent.peer.outputs.user_warnings import warn_user

Run = Callable[[Callable[[], Awaitable[None]]], AbstractAsyncContextManager[object]]
"""``PeerRunner.run``."""

SIGNAL_LATENCY = 0.2  # seconds after which Ctrl-C or a job's stop is noticed at the latest
GRACE = 3.0  # seconds in which a quick exchange still ends; Slurm kills a job 30 s after SIGTERM

STOPPED = "This peer was stopped on request. To resume, start a new one with the same state_dir."
IN_TRIO_TASK = (
    "Peer blocks its thread, so its calls fail in a trio task: use `async with AsyncPeer(...)`,"
    " or run the whole with block in trio.to_thread.run_sync."
)

_ended: weakref.WeakSet[NetworkThread] = weakref.WeakSet()


class NetworkThread:
    """The thread of a blocking peer.

    Attributes:
        error: what has ended the thread, if it has failed.
        is_interrupted: whether ``interrupt`` was called.
        is_away: whether the peer leaves as a stopped one, even if its block ends without an error.
        is_ending: whether the peer was asked to leave.
        is_abandoned: whether ``cancel`` returns without waiting, since the thread does not end.
    """

    def __init__(self, run: Run) -> None:
        self._run_peer = run
        self._thread = threading.Thread(target=self._run, name="p2pfl-torrent", daemon=True)
        self._process = os.getpid()
        self._token: trio.lowlevel.TrioToken | None = None
        self._calls: trio.Nursery | None = None
        self._scope = trio.CancelScope()
        self._is_finishing = trio.Event()
        self._is_scored = trio.Event()
        self._has_joined = _Flag()
        self._has_left = _Flag()
        self._has_ended = _Flag()
        self.is_ending = False
        self.error: BaseException | None = None
        self.is_interrupted = False
        self.is_away = False
        self.is_abandoned = False

    # --- in this thread ----------------------------------------------------------------------

    def _run(self) -> None:
        try:
            trio.run(self._main)
        except BaseException as error:  # noqa: BLE001 - passed to the user's thread, which raises it
            self.error = error
        finally:
            _ended.add(self)
            self._has_joined.set()
            self._has_ended.set()
            self._has_left.set()

    async def _main(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        with self._scope:
            if self.is_ending or self.is_interrupted:  # before there was a token
                self._scope.cancel()
            async with self._run_peer(self._wait_for_scores), trio.open_nursery() as self._calls:
                self._has_joined.set()
                await self._is_finishing.wait()
                self._calls.cancel_scope.cancel()

    async def _wait_for_scores(self) -> None:
        """Keep the logs open while the user's thread scores an adopted model."""
        self._has_left.set()
        await self._is_scored.wait()

    async def _run_in_nursery[T](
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

    # --- in the user's threads ---------------------------------------------------------------

    @property
    def is_forked(self) -> bool:
        """Whether the caller is a forked child, which has no such thread."""
        return self._process != os.getpid()

    @property
    def has_joined(self) -> bool:
        """Whether the peer has joined, and not failed since."""
        return self._token is not None and self._has_joined.is_set and self.error is None

    def start(self) -> None:
        """Begin to join; PeerStoppedError if that has been done before."""
        if self._thread.ident is not None:
            raise PeerStoppedError("This peer has been started before: make a new one.")
        self._process = os.getpid()
        if _is_in_trio_task():  # no error, since the block may leave its calls to a thread
            warn_user(IN_TRIO_TASK)
        try:
            self._thread.start()
        except BaseException:
            self.is_ending = True  # in case the thread did start
            raise

    def wait_until_joined(self, meanwhile: Callable[[], object]) -> None:
        """Return when the peer has joined or failed, and call a function regularly until then."""
        while not self._has_joined.wait(SIGNAL_LATENCY):
            meanwhile()

    def call[T](self, function: Callable[..., Awaitable[T]], *args: object) -> T:
        """Run an async function in this thread and wait for its result."""
        _refuse_trio_task()
        try:
            result = trio.from_thread.run(
                self._run_in_nursery, function, args, trio_token=self.running_token()
            )
        except trio.RunFinishedError, trio.Cancelled:
            result = None
        if result is None:
            raise self.stopped_error()
        return cast("T", result.unwrap())

    def call_sync[T](self, function: Callable[[], T]) -> T:
        """Run a plain function in this thread and wait for its result."""
        _refuse_trio_task()
        try:
            return trio.from_thread.run_sync(function, trio_token=self.running_token())
        except trio.RunFinishedError, trio.Cancelled:
            raise PeerStoppedError("This peer has stopped.") from None

    def call_soon(self, function: Callable[..., object], *args: object) -> None:
        """Run a plain function in this thread, without waiting for it."""
        try:
            self.running_token().run_sync_soon(function, *args)
        except trio.RunFinishedError:
            raise self.stopped_error() from None

    def running_token(self) -> trio.lowlevel.TrioToken:
        """Return trio's token; PeerStoppedError before the start, and in a forked child."""
        if self._token is None:
            raise PeerStoppedError("This peer is not running: use it in a with block.")
        if self.is_forked:
            raise PeerStoppedError("This is a forked process: use the peer only in its parent.")
        return self._token

    def stopped_error(self) -> PeerStoppedError:
        """Wait for the end of the thread, and return an error that says why it has ended."""
        _wait(self._has_ended)
        if self.error is not None:
            return PeerStoppedError(f"This peer has stopped: {str(self.error).rstrip('.')}.")
        if self.is_interrupted:
            return PeerStoppedError(STOPPED)
        return PeerStoppedError("This peer has stopped: make this call inside its with block.")

    def raise_if_interrupted(self) -> None:
        """Raise PeerStoppedError if ``interrupt`` was called."""
        if self.is_interrupted:
            raise PeerStoppedError(STOPPED)

    def interrupt(self) -> None:
        """Cancel the peer without waiting, from any thread or a signal handler."""
        self.is_away = True
        self.is_interrupted = True
        self._request(self._scope.cancel)

    @contextmanager
    def interrupted_by(self, is_stopping: Callable[[], bool]) -> Iterator[None]:
        """Cancel the peer if the block still runs shortly after ``is_stopping`` has become true."""
        ended = threading.Lock()  # unlike an Event, a lock survives Ctrl-C
        ended.acquire()

        def run() -> None:
            while self._token is None or not is_stopping():
                if ended.acquire(timeout=SIGNAL_LATENCY):
                    return
            if not ended.acquire(timeout=GRACE):
                self.interrupt()

        thread = threading.Thread(target=run, name="interruption", daemon=True)
        try:
            thread.start()
            yield
        finally:
            ended.release()
            if thread.is_alive():
                thread.join()

    def finish_soon(self) -> None:
        """Let a peer that has its final model leave, without waiting. Any thread may call this."""
        if not (self.is_forked or self.is_ending):
            self.is_ending = True
            self._request(self._is_finishing.set)
            self._request(self._is_scored.set)

    def finish(self, score_adopted: Callable[[], object]) -> None:
        """Let the peer leave in order, and wait until everything is closed.

        Args:
            score_adopted: is called before the logs are closed, if the peer took the others' model.
        """
        self.is_ending = True
        self._request(self._is_finishing.set)
        _wait(self._has_left)
        if not self._has_ended.is_set:
            score_adopted()
        self._request(self._is_scored.set)
        self._wait_for_end()

    def cancel(self) -> None:
        """Let the peer leave at once, and wait until everything is closed."""
        self.is_ending = True
        self._request(self._scope.cancel)
        if not self.is_abandoned:
            self._wait_for_end()

    def _request(self, function: Callable[[], object]) -> None:
        if self._token is not None:
            with suppress(trio.RunFinishedError):
                self._token.run_sync_soon(function)

    def _wait_for_end(self) -> None:
        _wait(self._has_ended)
        self._thread.join()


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


def free_ended_peers() -> None:
    """Free the buffers and mapped checkpoints of ended peers that the program no longer refers to.

    A peer's parts refer to each other, and Python seldom searches old objects for such cycles.
    """
    if _ended:
        _ended.clear()
        gc.collect()

"""`AsyncPeer`: a peer in a trio program."""

from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import AsyncExitStack
from functools import partial
from types import TracebackType
from typing import Any

import trio

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.learning.device_copies import between_streams
from p2pfl_torrent.learning.subnormals import keeping_subnormals
from p2pfl_torrent.peer.base_peer import BasePeer
from p2pfl_torrent.peer.member.inputs import (
    metric_values,
    sample_count,
    training_steps,
)
from p2pfl_torrent.peer.model.weak_calls import weakly
from p2pfl_torrent.peer.progress_output import EXCHANGING, JOINING, LEAVING, SUMMING
from p2pfl_torrent.peer.sum_arguments import SumArguments
from p2pfl_torrent.peer.sum_result import SumResult


class AsyncPeer(BasePeer):
    """A member of a swarm, in trio code. With asyncio, run a `Peer` in a thread instead.

    ``async with AsyncPeer(...)`` joins the swarm and loads the common start weights into ``model``.
    At the end of the block, the peer uploads what its neighbours still need, then leaves the swarm.
    After an exception or a cancellation it leaves at once. Train in a worker thread
    (``trio.to_thread.run_sync``), so that the peer can upload meanwhile.

    To make Ctrl-C work, start the program with
    ``trio.run(main, restrict_keyboard_interrupt_to_checkpoints=True)``. The main task then gets the
    KeyboardInterrupt where it waits, and the block ends as after any other error. It waits for a
    training thread, unless that was started with ``abandon_on_cancel=True``. Without the argument
    of ``trio.run``, KeyboardInterrupt may be raised inside a library, and the peer may not leave
    properly.

    Args: as ``Peer``, with these differences. ``on_address`` is called in trio's thread.
        ``evaluate`` is called in a worker thread, where the calling thread's torch settings
        (autocast, current device) do not apply. If ``gradients`` has samples, the model also runs
        in a worker thread, in evaluation mode, during ``exchange``. A cancelled ``exchange`` waits
        for both, for ``evaluate`` only after the merge.

    Raises (on entering):
        ConfigError, GenesisMismatchError, JoinError or another P2PFLError.
    """

    def _prepare(self) -> None:
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> AsyncPeer:
        self._origins.enter_block()
        try:
            trio.lowlevel.current_trio_token()
        except RuntimeError:
            self._model.end_corrections()
            raise ConfigError(
                "AsyncPeer runs only under trio. With asyncio, run `with Peer(...)` in "
                "asyncio.to_thread, and end it with peer.stop()."
            ) from None
        await self._stack.__aenter__()
        self._stack.callback(self._release)
        score_adopted = partial(trio.to_thread.run_sync, weakly(self._score_adopted))
        try:
            with self._output.shown(JOINING):
                await self._stack.enter_async_context(self._runner.run(score_adopted))
            await self._use_model(self._load_start)
            self._feed.warnings.issue()
        except BaseException as error:
            # The block is never entered, so __aexit__ will not be called.
            await self._stack.__aexit__(type(error), error, error.__traceback__)
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        with self._output.shown(LEAVING if kind is None else ""):
            result = await self._stack.__aexit__(kind, error, trace)
        try:
            with trio.CancelScope(shield=True):
                await self._use_model(partial(self._load_final, has_failed=kind is not None))
        finally:
            self._feed.warnings.issue()
        return result

    async def _use_model[T](self, function: Callable[..., T], *args: object) -> T:
        """Call a function in a worker thread, whose stream on a GPU need not be the program's."""

        def run() -> T:
            with between_streams(self.model):
                return function(*args)

        return await trio.to_thread.run_sync(run)

    async def rounds(self) -> AsyncGenerator[int]:
        """Yield the number of each round to train; call ``exchange`` once for each."""
        for round in self._member.rounds():
            yield round

    async def exchange(
        self, num_samples: int, metrics: Mapping[str, float] | None = None
    ) -> RoundReport:
        """Share the model's weights, and replace them in place by the swarm's aggregate.

        The arguments, result and errors are those of ``Peer.exchange``. A cancelled call may be
        repeated: it continues the same round with the update already published.
        """
        samples, values = sample_count(num_samples), metric_values(metrics)
        before = await self._use_model(self._score_if_due)
        arrays = await self._use_model(self._read_update, samples)
        self._feed.warnings.issue()  # before the update leaves
        # The program shares this thread, and may have changed how it rounds since the peer joined.
        with self._output.shown(EXCHANGING), keeping_subnormals():
            result = await self._member.exchange(arrays, samples, values)
        finished = partial(trio.from_thread.run_sync, self._member.reports.finished)
        with trio.CancelScope(shield=True):  # the next round has begun: the model needs its start
            report = await self._use_model(self._apply_result, result, before, finished)
        self._output.show_round(report)
        self._feed.warnings.issue()
        return report

    async def sum(
        self, values: Mapping[str, Any], *, show: Mapping[str, float] | None = None, name: str = ""
    ) -> SumResult:
        """As ``Peer.sum``. A cancelled call may be repeated."""
        arguments = SumArguments(values, show, self._origins.current(name))
        with self._output.shown(SUMMING):
            result = await self._member.sum(
                arguments.arrays, arguments.shown, arguments.origin, arguments.labels
            )
        self._feed.warnings.issue()
        return arguments.convert(result, self.config)

    def progress(self, done: int, total: int, loss: float | None = None) -> None:
        """Report this round's training progress, in batches, epochs or any other unit."""
        self._member.work.report(done, total)
        self._member.progress(*training_steps(done, total, loss))

    def statistics(self) -> PeerStatistics:
        """Return a snapshot of this peer's current state."""
        return self._member.statistics()

"""`AsyncPeer`: a peer in a trio program."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from contextlib import AsyncExitStack
from functools import partial
from types import TracebackType
from typing import Any

import trio

from p2pfl_torrent.config import ConfigSources
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.learning.corrections.scaffold import Scaffold
from p2pfl_torrent.learning.gradient_stats import GradientStats
from p2pfl_torrent.learning.optimizers import Optimizers
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.learning.subnormals import keeping_subnormals
from p2pfl_torrent.peer.member.inputs import (
    explains_settings,
    metric_values,
    sample_count,
    training_steps,
)
from p2pfl_torrent.peer.model.local_model import Evaluate
from p2pfl_torrent.peer.model.weak_calls import weakly
from p2pfl_torrent.peer.node.event_feed import DEFAULT_BACKLOG, Subscription
from p2pfl_torrent.peer.peer_parts import PeerParts
from p2pfl_torrent.peer.peer_runner import run_peer
from p2pfl_torrent.peer.progress_output import EXCHANGING, JOINING, LEAVING, SUMMING
from p2pfl_torrent.peer.sum_result import CallOrigins, SumArguments, SumResult


class AsyncPeer:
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
        self._token: trio.lowlevel.TrioToken | None = None
        self._parts = PeerParts(
            config,
            model,
            weakly(self._current_token),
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
        self._inner.before_close = partial(trio.to_thread.run_sync, self._parts.score_adopted)
        self._output = self._parts.output
        self._origins = CallOrigins()
        self._stack = AsyncExitStack()

    def _current_token(self) -> trio.lowlevel.TrioToken | None:
        return self._token

    async def __aenter__(self) -> AsyncPeer:
        self._origins.enter_block()
        try:
            self._token = trio.lowlevel.current_trio_token()
        except RuntimeError:
            self._model.corrections.close()
            raise ConfigError(
                "AsyncPeer runs only under trio. With asyncio, run `with Peer(...)` in "
                "asyncio.to_thread, and end it with peer.stop()."
            ) from None
        await self._stack.__aenter__()
        self._stack.callback(self._parts.release)
        try:
            with self._output.shown(JOINING):
                await self._stack.enter_async_context(run_peer(self._inner))
            await trio.to_thread.run_sync(self._parts.load_start)
            self._inner.feed.warnings.issue()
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
                await trio.to_thread.run_sync(partial(self._parts.end, has_failed=kind is not None))
        finally:
            self._inner.feed.warnings.issue()
        return result

    @property
    def peer_id(self) -> str:
        """This peer's libp2p id."""
        return self._inner.peer_id

    @property
    def addrs(self) -> tuple[str, ...]:
        """This peer's addresses, for the ``network.bootstrap`` of other peers.

        They end in the swarm's secret, unless that comes from ``security.secret`` or the variable
        ``P2PFL_TORRENT_SECRET``. So give them only to the other sites.
        """
        return self._inner.addrs

    @property
    def is_drawn(self) -> bool:
        """As ``Peer.is_drawn``."""
        return self._inner.is_drawn

    @property
    def is_due(self) -> bool:
        """As ``Peer.is_due``. A worker thread may read it too."""
        return self._inner.check_due()

    async def rounds(self) -> AsyncGenerator[int, None]:
        """Yield the number of each round to train; call ``exchange`` once for each."""
        for round in self._inner.rounds():
            yield round

    async def exchange(
        self, num_samples: int, metrics: Mapping[str, float] | None = None
    ) -> RoundReport:
        """Share the model's weights, and replace them in place by the swarm's aggregate.

        The arguments, result and errors are those of ``Peer.exchange``. A cancelled call may be
        repeated: it continues the same round with the update already published.
        """
        samples, values = sample_count(num_samples), metric_values(metrics)
        before = await trio.to_thread.run_sync(self._parts.score_if_due)
        arrays = await trio.to_thread.run_sync(self._parts.read_update, samples, values.get("loss"))
        self._inner.feed.warnings.issue()  # before the update leaves
        # The program shares this thread, and may have changed how it rounds since the peer joined.
        with self._output.shown(EXCHANGING), keeping_subnormals():
            result = await self._inner.exchange(arrays, samples, values)
        finished = partial(trio.from_thread.run_sync, self._inner.finished)
        with trio.CancelScope(shield=True):  # the next round has begun: the model needs its start
            report = await trio.to_thread.run_sync(
                self._parts.apply_result, result, before, finished
            )
        self._output.show_round(report)
        self._inner.feed.warnings.issue()
        return report

    async def sum(
        self, values: Mapping[str, Any], *, show: Mapping[str, float] | None = None, name: str = ""
    ) -> SumResult:
        """As ``Peer.sum``. A cancelled call may be repeated."""
        arguments = SumArguments(values, show, self._origins.current(name))
        with self._output.shown(SUMMING):
            result = await self._inner.sum(
                arguments.arrays, arguments.shown, arguments.origin, arguments.labels
            )
        self._inner.feed.warnings.issue()
        return arguments.convert(result, self._inner.config)

    def progress(self, done: int, total: int, loss: float | None = None) -> None:
        """Report this round's training progress, in batches, epochs or any other unit."""
        self._inner.work.report(done, total)
        self._inner.progress(*training_steps(done, total, loss))

    def statistics(self) -> PeerStatistics:
        """Return a snapshot of this peer's current state."""
        return self._inner.statistics()

    def events(self, backlog: int = DEFAULT_BACKLOG) -> Subscription:
        """Subscribe to all events. ``drain()`` never blocks; iterate only in another thread."""
        return self._inner.feed.subscribe(backlog)

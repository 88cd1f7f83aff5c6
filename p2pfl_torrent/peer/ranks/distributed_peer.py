"""`DistributedPeer`: all ranks of a torch.distributed job as one peer."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from types import TracebackType
from typing import Any

from p2pfl_torrent.config import ConfigSources, PeerConfig, SiteNames
from p2pfl_torrent.config.open_keys import with_rounds
from p2pfl_torrent.core.errors import ConfigError, PeerStoppedError, SumError
from p2pfl_torrent.core.exchange.short_rounds import Steps
from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.value_sums.messages import Result
from p2pfl_torrent.learning.optimizers import Optimizers
from p2pfl_torrent.learning.ranks.rank_group import RankGroup, count_ranks
from p2pfl_torrent.learning.ranks.sharding import SpreadModel
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.peer.call_origins import CallOrigins
from p2pfl_torrent.peer.export.round_weights import CommonWeights
from p2pfl_torrent.peer.member.inputs import read_config
from p2pfl_torrent.peer.model.local_model import Evaluate
from p2pfl_torrent.peer.model.weak_calls import weakly
from p2pfl_torrent.peer.node.event_feed import DEFAULT_BACKLOG, Subscription
from p2pfl_torrent.peer.output_link import OutputLink
from p2pfl_torrent.peer.ranks.first_rank import FirstRankPeer, WrappedPeer, check_config, rank_tasks
from p2pfl_torrent.peer.ranks.site_ranks import RankSteps, SiteRanks
from p2pfl_torrent.peer.restart_link import RestartLink
from p2pfl_torrent.peer.schedule_link import PeerCalls, ScheduleLink
from p2pfl_torrent.peer.stop_link import StopLink
from p2pfl_torrent.peer.sum_arguments import SumArguments
from p2pfl_torrent.peer.sum_result import SumResult

CHECKS = 20  # in a round, so a site trains on for a twentieth of its steps at most


class DistributedPeer:
    """`Peer` for a site that trains with several ranks, with DDP or FSDP2.

    Every rank of the job creates it and makes the same calls; only ``progress``, ``statistics``,
    ``events``, ``common_weights``, ``name_of`` and ``stop`` may be called by some ranks alone. Rank
    0 has the network, the state directory and the warnings, and its arguments count. Every rank
    gets the swarm's weights, the reports and the errors. If a rank fails, the others raise
    `PeerStoppedError`.

    Sites may have different numbers of ranks, or use `Peer`. Without a process group, this is the
    same as `Peer`.

    Args: as ``Peer``. ``evaluate`` is called at every rank, and reports have the scores of rank 0.

    Raises:
        ConfigError: as ``Peer``; or the model is sharded by FSDP1 or DeepSpeed, the ranks have
            different values in a tensor that DDP leaves alone, they cannot connect, or the
            configuration needs ``gradients`` or ``controls``.
    """

    def __init__(
        self,
        config: ConfigSources,
        model: Module,
        *,
        evaluate: Evaluate | None = None,
        optimizer: Optimizers | None = None,
        calibration: Iterable[Any] | None = None,
        on_address: Callable[[str], object] | None = None,
        show_progress: bool = False,
        same: Mapping[str, Any] | None = None,
    ) -> None:
        config = read_config(config, show_progress=show_progress)
        self._origins = CallOrigins()
        self._config, self._model = config, model
        self._peer: WrappedPeer  # at rank 0 only
        self._is_running = False  # whether this is rank 0, and its peer is in the swarm
        self._group = RankGroup() if count_ranks() > 1 else None
        self._ranks: SiteRanks | None = None
        self._statistics: PeerStatistics | None = None
        self._steps: RankSteps | None = None
        self._is_drawn = True
        self._due_checks = DueChecks()
        self._summed = ""  # a hash of the values that this rank has last passed to `sum`
        make: Callable[..., WrappedPeer] = partial(WrappedPeer, config, model)

        def create() -> None:
            check_config(self._config)
            self._peer = make(
                evaluate=evaluate,
                optimizer=optimizer,
                calibration=calibration,
                same=same,
                on_address=on_address,
                show_progress=show_progress,
            )

        with self._closed_on_error():
            if self._group is not None:
                chunk = self._config.chunk
                spread = SpreadModel(model, self._group, [*chunk.include, *chunk.exclude])
                if not self._group.meet(spread.outline):
                    raise ConfigError(
                        "The ranks of this site have different models: give each the whole model, "
                        "with the same frozen layers, by DDP or FSDP2. Pipeline stages cannot be "
                        "exchanged."
                    )
                tasks = rank_tasks(spread, evaluate, optimizer, calibration)
                tasks["same sum"] = weakly(self._has_same_sum)
                self._steps = steps = RankSteps(
                    spread.model, optimizer, self._group, weakly(self._run)
                )
                self._ranks = SiteRanks(self._group, tasks | steps.tasks())
                make = partial(FirstRankPeer, self._ranks, config, spread, steps)
            self._call("DistributedPeer", create, None)
        self._is_first = self._group is None or self._group.is_first
        parts = self._peer.parts if self._is_first else None
        calls = PeerCalls(
            leave=weakly(self._leave_swarm),
            settle=weakly(self._settle),
            await_average=weakly(self._await_average),
            sum=partial(weakly(self._sum), is_checked=False),
        )
        self.schedule_link = ScheduleLink(
            parts, self._origins, calls, weakly(self._call), self._steps
        )
        self.output_link = OutputLink(parts)
        self.stop_link = StopLink(parts, weakly(self._call))
        self.restart_link = RestartLink(parts, weakly(self._call))

    def _run(self, task: str) -> None:
        assert self._ranks is not None
        self._ranks.run(task)

    def _has_same_sum(self, _: Sequence[str]) -> bool:
        assert self._group is not None
        return self._group.meet(self._summed)

    def __enter__(self) -> DistributedPeer:
        self._origins.enter_block()

        def join() -> int:
            self._peer.__enter__()
            self._is_running = True
            return self._peer.config.rounds

        with self._closed_on_error():
            self._config = with_rounds(self._config, self._call("__enter__", join, int))
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if kind is None:
            self._leave_swarm()
        self._close(error)

    def stop(self) -> None:
        """As ``Peer.stop`` at rank 0; does nothing at other ranks.

        All ranks raise `PeerStoppedError` in the same call, so ``progress`` does not raise it.
        """
        if self._is_first:
            self._peer.stop()

    def _leave_swarm(self) -> None:
        """Leave in order. The ranks stay connected, so ``restore_weights`` still works."""

        def leave() -> RoundReport | None:
            self._is_running = False
            self._peer.__exit__(None, None, None)
            return self._peer.adopted

        with self._closed_on_error():
            self.output_link.correct_report(self._call("__exit__", leave, RoundReport | None))
        self._release_optimizer()

    def _settle(self) -> bool:
        """As ``PeerCalls.settle``. Rank 0 can leave later without the other ranks."""

        def settle() -> tuple[bool, RoundReport | None]:
            self._is_running = False
            self._is_running = self._peer.calls.settle()
            return self._is_running, self._peer.adopted

        with self._closed_on_error():
            stays, adopted = self._call("step", settle, tuple[bool, RoundReport | None])
        self.output_link.correct_report(adopted)
        self._release_optimizer()
        return stays

    def _await_average(self) -> RoundReport | None:
        return self._call("sync", lambda: self._peer.calls.await_average(), RoundReport | None)

    def _release_optimizer(self) -> None:
        if self._steps is not None:
            self._steps.close()
        if self._ranks is not None:
            self._ranks.remove_tasks("evaluate", "reset")

    @contextmanager
    def _closed_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            self._close(error)
            raise

    def _close(self, error: BaseException | None) -> None:
        """Leave the swarm at once, and without the other ranks, which may be anywhere."""
        self._release_optimizer()
        if self._group is not None:
            self._group.close()
        if self._is_running:
            self._is_running = False
            self._peer.__exit__(type(error) if error else BaseException, error, None)

    def _call[T](self, name: str, function: Callable[[], T], kind: Any) -> T:
        """As ``SiteRanks.call``. The other ranks also get the peer's statistics."""

        def run() -> tuple[T, PeerStatistics | None]:
            return function(), self._peer.snapshot()

        kinds = tuple[kind, PeerStatistics | None]
        result, self._statistics = (
            run() if self._ranks is None else self._ranks.call(name, run, kinds)
        )
        return result

    @property
    def config(self) -> PeerConfig:
        """This peer's configuration."""
        return self._config

    @property
    def model(self) -> Module:
        """The model whose weights are exchanged."""
        return self._model

    @property
    def is_drawn(self) -> bool:
        """As ``Peer.is_drawn``; the same at every rank."""
        return self._is_drawn

    @property
    def is_due(self) -> bool:
        """As ``Peer.is_due``. Every rank reads it after the same steps, and gets the same value."""
        if self._ranks is None:
            return self._peer.is_due
        if self._config.federate.min_work == 1:
            return False

        def check() -> tuple[bool, Steps]:
            return self._peer.is_due, self._peer.steps

        return self._due_checks.read(partial(self._ranks.call, "is_due", check, tuple[bool, Steps]))

    def rounds(self) -> Iterator[int]:
        """As ``Peer.rounds``."""
        if not self._is_running:
            self.statistics()  # raises outside a with block
        rounds = self._peer.rounds() if self._is_running else iter(())

        def begin() -> tuple[int | None, bool]:
            return next(rounds, None), self._peer.is_drawn

        while True:
            round, self._is_drawn = self._call("rounds", begin, tuple[int | None, bool])
            if round is None:
                return
            yield round

    def exchange(self, num_samples: int, metrics: Mapping[str, float] | None = None) -> RoundReport:
        """As ``Peer.exchange``. ``num_samples`` counts the samples of all ranks."""
        self._due_checks = DueChecks()
        return self._call(
            "exchange", lambda: self._peer.exchange(num_samples, metrics), RoundReport
        )

    def sum(
        self, values: Mapping[str, Any], *, show: Mapping[str, float] | None = None, name: str = ""
    ) -> SumResult:
        """As ``Peer.sum``. Every rank passes the values of the whole site, which count once."""
        arguments = SumArguments(values, show, self._origins.current(name))
        return arguments.convert(self._sum(arguments), self._config)

    def _sum(self, arguments: SumArguments, *, is_checked: bool = True) -> Result:
        def run() -> Result:
            if self._ranks is not None and not self._ranks.run("same sum"):
                raise SumError(
                    "The ranks of this site passed different values to sum: add them up with "
                    "torch.distributed.all_reduce first, and pass the result at every rank."
                )
            return self._peer.sum_arguments(arguments, is_checked=is_checked)

        self._summed = arguments.digest()
        return self._call("sum", run, Result)

    def restore_weights(self) -> bool:
        """As ``Peer.restore_weights``."""
        return self._call("restore_weights", lambda: self._peer.restore_weights(), bool)

    def progress(self, done: int, total: int, loss: float | None = None) -> None:
        """As ``Peer.progress`` at rank 0; does nothing at other ranks."""
        if not self._is_running:
            return
        try:
            self._peer.progress(done, total, loss)
        except PeerStoppedError:
            if not self._peer.stop_link.is_interrupted():
                raise

    def statistics(self) -> PeerStatistics:
        """As ``Peer.statistics``. Ranks other than 0 get the snapshot from their last call."""
        if self._is_running:
            return self._peer.statistics()
        if self._statistics is None:
            raise PeerStoppedError("This peer is not running: use it in a with block.")
        return self._statistics

    def events(self, backlog: int = DEFAULT_BACKLOG) -> Subscription:
        """As ``Peer.events`` at rank 0. At other ranks, the iterator is empty."""
        if self._is_first:
            return self._peer.events(backlog)
        empty = Subscription(backlog)
        empty.end()
        return empty

    def common_weights(self) -> CommonWeights | None:
        """As ``Peer.common_weights`` at rank 0, with whole tensors. Other ranks get None."""
        return self._peer.common_weights() if self._is_first else None

    def name_of(self, peer_id: str) -> str:
        """As ``Peer.name_of`` at rank 0. Other ranks know only the names in ``swarm.sites``."""
        if self._is_first:
            return self._peer.name_of(peer_id)
        return SiteNames(self._config).shown(peer_id)


class DueChecks:
    """Counts one round's reads of ``is_due``, and consults rank 0 at some of them.

    It counts reads and not steps, because the other ranks need not report their progress.
    """

    def __init__(self) -> None:
        self._reads = 0
        self._next_check = 1
        self._is_due = False

    def read(self, ask_first_rank: Callable[[], tuple[bool, Steps]]) -> bool:
        """Return whether the round is due. Every rank must call this equally often."""
        self._reads += 1
        if self._reads >= self._next_check and not self._is_due:
            self._is_due, steps = ask_first_rank()
            reads_per_round = self._reads * steps.planned / max(1, steps.done)
            self._next_check = self._reads + math.ceil(reads_per_round / CHECKS)
        return self._is_due

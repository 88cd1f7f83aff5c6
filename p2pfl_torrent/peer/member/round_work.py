"""Follows the steps that a program reports, and applies ``federate.min_work`` to them."""

import math
from collections.abc import Callable

from p2pfl_torrent.core.exchange.short_rounds import (
    Steps,
    SwarmProgress,
    is_due,
    least_steps,
    observe_swarm,
)
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.drivers.exchange_driver import ExchangeDriver
from p2pfl_torrent.peer.member.inputs import training_steps
from p2pfl_torrent.wording import counted

NO_CHECK = (
    "its loop does not check for that. After each step, call peer.progress(done, total), and break "
    "if peer.is_due. If one call trains a whole round, as in a Flower app, remove the key"
)
SUM_BEFORE_EXCHANGE = (
    "the other sites wait in a sum before they publish their updates. Call sum after a round's "
    "exchange, or before its first step"
)


class RoundWork:
    """The training of this site's current round.

    The program's thread calls ``report`` and ``check`` after every step, without waiting for
    the network's thread. That thread therefore replaces ``_swarm`` as a whole.

    Attributes:
        is_on: whether this site may shorten its rounds.
    """

    def __init__(self, min_work: float, emit: Callable[[WarningIssued], object]) -> None:
        self.is_on = min_work < 1
        self._reported: tuple[object, object] = (0, 0)
        self._min_work = min_work
        self._emit = emit
        self._swarm = SwarmProgress()
        self._round = 0
        self._is_resumed = False
        self._is_due = False
        self._began_at = 0.0
        self._last_check: tuple[float, int] | None = None  # its time, and the steps done by then
        self._has_checked_loop = False

    async def watch(self, exchange: ExchangeDriver) -> None:
        """Follow the other members' progress, until this task is cancelled."""
        machine = exchange.machine
        while True:
            self._swarm = observe_swarm(machine.state, machine.route)
            await exchange.wait_until(
                lambda: observe_swarm(machine.state, machine.route) != self._swarm
            )

    def begin(self, round: int, now: float, *, is_resumed: bool) -> None:
        """Begin a round's training; ``is_resumed`` if the round had begun before a restart."""
        self._reported = (0, 0)
        self._round = round
        self._is_resumed = is_resumed
        self._is_due = False
        self._began_at = now
        self._last_check = None

    def report(self, done: object, total: object) -> None:
        """Record the arguments of ``Peer.progress``. They are converted only if they are needed."""
        self._reported = done, total

    @property
    def steps(self) -> Steps:
        """The program's last report in this round."""
        done, total, _ = training_steps(*self._reported, None)
        return Steps(done, total)

    def check(self, now: float) -> bool:
        """Decide whether the program should end its round. A yes holds until the next round."""
        checked_at, checked_steps = self._last_check or (now, 0)
        steps = self.steps
        if steps.done != checked_steps:
            self._last_check = now, steps.done
        swarm = self._swarm
        self._is_due |= swarm.round == self._round and is_due(
            self._min_work,
            steps,
            swarm,
            next_check=now + (now - checked_at),
            resumed_for=now - self._began_at if self._is_resumed else math.inf,
        )
        return self._is_due

    @property
    def is_short(self) -> bool:
        """Whether the round is due, and the program has steps left."""
        return self._is_due and 0 < self.steps.done < self.steps.planned

    def check_loop(self) -> None:
        """Warn if the first training shows that the program cannot shorten a round."""
        if self._has_checked_loop:
            return
        if self._last_check is None:
            self.warn(NO_CHECK)
        self.check_length(self.steps.planned)

    def check_length(self, planned: int) -> None:
        """Warn if rounds have too few steps. A schedule calls this in place of ``check_loop``."""
        self._has_checked_loop = True
        if least_steps(self._min_work, planned) >= planned:
            self.warn(
                f"a round has only {counted(planned, 'step')}. Count a step after each batch, and "
                "give a round more of them"
            )

    def warn(self, reason: str) -> None:
        """Warn once that the key has no effect, if it is set."""
        if self.is_on:
            message = f"federate.min_work is set, but this site cannot end a round early: {reason}."
            self._emit(WarningIssued("no short rounds", message))

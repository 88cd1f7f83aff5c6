"""A virtual clock for trio, with a seeded order of tasks, holds, and processes that can be frozen.

trio has no public way to choose the next task, so this module, and no other, uses private names.
"""

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import trio
from trio import _path
from trio._core import _run
from trio.lowlevel import Task

from testnet.virtual.links import Agenda
from testnet.virtual.node.trio_run import wait_in

TICK = 1e-6  # seconds for each batch of tasks, so that a loop which polls the clock ends
LONGEST_HOLD = 0.2  # seconds
LONGEST_JUMP = 5.0  # seconds; keeps the time finite if nothing is planned


@dataclass(eq=False)
class Process:
    """Tasks that stop together. A killed process stays frozen, so none of its handlers runs.

    Attributes:
        ip: the address of its machine.
        longest_job: the most seconds that a call in a worker thread takes.
    """

    ip: str
    longest_job: float = 0.003
    is_frozen: bool = False
    held: list[Task] = field(default_factory=list)


PROCESS: ContextVar[Process] = ContextVar("process")
"""The process of the current task. Tasks inherit it from the task that starts them."""


def draw_held_share(seed: object) -> float:
    """Return a seed's ``Timeline.held_share``, from 1 to 10 %."""
    return round(10 ** random.Random(f"holds {seed}").uniform(-2, -1), 4)


@contextmanager
def restoring_trio() -> Iterator[None]:
    """Undo what a `Timeline` changes in trio during the block."""
    is_deterministic = _run._ALLOW_DETERMINISTIC_SCHEDULING
    scheduler = _run._r
    get_events = _run.TheIOManager.get_events
    run_sync = _path.run_sync
    try:
        yield
    finally:
        _run._ALLOW_DETERMINISTIC_SCHEDULING = is_deterministic
        _run._r = scheduler
        _run.TheIOManager.get_events = get_events
        _path.run_sync = run_sync


class Timeline(trio.abc.Clock):
    """Jumps to the next timer or packet whenever no task can run. Use it for one ``trio.run``.

    Attributes:
        held_share: the chance that a task of a process is held back when it could run. Shuffling
            only reorders the tasks of one moment. A hold lets whole exchanges of messages overtake
            a task, as on a busy machine.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self.held_share = 0.0
        self.rng = random.Random(0)
        self.agenda = Agenda()

    def call_at(self, when: float, function: Callable[..., object], *arguments: Any) -> None:
        """Call a function at a time, outside any task."""
        self.agenda.call_at(when, lambda _: function(*arguments))

    def thaw(self, process: Process) -> None:
        """Let the tasks of a frozen process run again."""
        self._runner.runq.extend(process.held)
        process.is_frozen, process.held = False, []

    async def sleep(self, seconds: float) -> None:
        """As ``trio.sleep``, but without its cancel scope, which is most of an idle peer's work."""
        if not seconds >= 0:
            raise ValueError(f"cannot sleep for {seconds} seconds")
        sleepers: list[Task] = []
        self.call_at(self.now + seconds, self.wake_tasks, sleepers)
        await wait_in(sleepers)

    def wake_tasks(self, tasks: list[Task]) -> None:
        """Remove all waiting tasks from a list, and let them run."""
        while tasks:
            self._runner.reschedule(tasks.pop())

    async def run_job(
        self, function: Callable[..., Any], *arguments: Any, abandon_on_cancel: bool = False, **_
    ) -> Any:
        """As ``trio.to_thread.run_sync``. The job happens at one moment of a drawn duration."""
        await trio.lowlevel.checkpoint_if_cancelled()
        seconds = PROCESS.get().longest_job * self.rng.random() ** 4
        before = seconds * self.rng.random()
        with trio.CancelScope(shield=not abandon_on_cancel):
            await self.sleep(before)
            try:
                return function(*arguments)
            finally:
                await self.sleep(seconds - before)

    # --- called by trio ----------------------------------------------------------------------

    def start_clock(self) -> None:
        self._runner = _run.GLOBAL_RUN_CONTEXT.runner
        _run._ALLOW_DETERMINISTIC_SCHEDULING, _run._r = True, self
        _path.run_sync = self.run_job  # time would race ahead while a real thread works
        poll, entries = _run.TheIOManager.get_events, self._runner.entry_queue
        # The only real descriptor wakes trio for these entries, so other polls would waste time.
        _run.TheIOManager.get_events = lambda io, timeout: poll(io, 0) if entries.size() else []

    def current_time(self) -> float:
        return self.now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        if not self._runner.entry_queue.size():
            self._advance(min(deadline, self.agenda.next_time, self.now + LONGEST_JUMP))
        return 0.0

    def shuffle(self, batch: list[Task]) -> None:
        """Order the tasks that run next, without those that are frozen or held back."""
        self._advance(self.now + TICK)
        for task in batch.copy():
            process = task.context.get(PROCESS)
            if process is None:
                continue
            if process.is_frozen:
                batch.remove(task)
                process.held.append(task)
            elif self.held_share and self.rng.random() < self.held_share:
                batch.remove(task)
                seconds = LONGEST_HOLD * self.rng.random() ** 3  # most holds are short
                self.call_at(self.now + seconds, self._runner.runq.append, task)
        if len(batch) > 1:
            self.rng.shuffle(batch)

    def _advance(self, until: float) -> None:
        self.now = max(self.now, until)
        while self.agenda.next_time <= self.now:
            self.agenda.call_next()

"""Keeps several runs going at a time, and prints the rounds done and the time left."""

import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from p2pfl_torrent.cli.command_output import print_lines
from p2pfl_torrent.runlog import RunLogError, read_statistics
from p2pfl_torrent.wording import duration
from testnet.processes.signal_mask import ignore_interrupts
from testnet.runs.run_directory import RunDir
from testnet.sweeps.workers import Worker

POLL = 0.2  # seconds between two looks at the workers
PROGRESS_INTERVAL = 10.0  # least seconds between two lines of progress
READ_PEERS = 3  # whose statistics tell a run's round; a fault may have killed the first


@dataclass(slots=True, eq=False)
class PendingRun:
    """A run that has not finished before.

    Attributes:
        title: such as "Run 2 of 6", and ``values`` its values and seed.
        rounds: how many it has; 0 until its peers have said so.
        done: how many of them are over.
    """

    run: RunDir
    title: str
    values: str
    rounds: int = 0
    done: int = 0
    has_ended: bool = False

    def read_progress(self, since: float) -> None:
        """Read the round from the peers' statistics, unless an earlier attempt has written them."""
        with suppress(OSError, RunLogError):
            if self.run.plan.stat().st_mtime == since:
                return
            for number in range(1, READ_PEERS + 1):
                if found := read_statistics(self.run.peer_run_dir(f"peer-{number}")):
                    self.rounds = found.total_rounds
                    self.done = max(self.done, min(found.round - 1, self.rounds))


def describe_progress(runs: Sequence[PendingRun], seconds: float) -> str:
    """Return a line on the rounds done after some seconds; "" before the first is over."""
    usual = max(run.rounds for run in runs)
    total = sum(run.rounds or usual for run in runs)
    done = sum((run.rounds or usual) if run.has_ended else run.done for run in runs)
    if not done:
        return ""
    left = (
        f", about {duration(round(seconds * (total - done) / done))} left" if done < total else ""
    )
    return f"{done} of {total} rounds are done{left}"


def run_side_by_side(
    runs: Sequence[PendingRun], jobs: int, start: Callable[[RunDir], Worker]
) -> dict[PendingRun, str]:
    """Run so many at a time until all have ended; return why each has failed, or ""."""
    earlier = {each: each.run.plan.exists() and each.run.plan.stat().st_mtime for each in runs}
    waiting = deque(runs)
    active: dict[PendingRun, Worker] = {}
    problems = {}
    began = time.monotonic()
    printed_at = began
    printed_rounds = 0
    try:
        while waiting or active:
            while waiting and len(active) < jobs:
                pending = waiting.popleft()
                active[pending] = start(pending.run)
                print_lines(f"{pending.title} starts: {pending.values}")
            time.sleep(POLL)
            for pending, worker in list(active.items()):
                if (problem := worker.result()) is not None:
                    active.pop(pending).end()
                    pending.read_progress(earlier[pending])
                    pending.has_ended = True
                    problems[pending] = problem
                    how = f"has failed: {problem}" if problem else "has finished"
                    print_lines(f"{pending.title} {how}")
            if active and (now := time.monotonic()) >= printed_at + PROGRESS_INTERVAL:
                printed_at = now
                for pending in active:
                    pending.read_progress(earlier[pending])
                if (rounds := sum(each.done for each in runs)) > printed_rounds:
                    printed_rounds = rounds
                    print_lines(describe_progress(runs, now - began))
    finally:
        with ignore_interrupts():
            for worker in active.values():
                worker.end()
    return problems

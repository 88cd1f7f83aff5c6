"""Runs a scenario with many seeds on all CPU cores, and reduces failed runs to smaller ones."""

import gc
import hashlib
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from multiprocessing import get_context

from p2pfl_torrent.core.secure_sums.sum_group import MIN_SUM_MEMBERS
from simulation.simulated_run import Case, Result, SimulatedRun

CHUNK_SIZE = 4  # seeds that a process gets at once
MIN_PEERS = 2  # of a reduced run
MAX_TRIES = 80  # runs for reducing one; each takes about a second


@dataclass(frozen=True, slots=True)
class Summary:
    """The results of all seeds of a scenario.

    Attributes:
        seeds: number of runs.
        failed: seeds of the runs that broke an invariant.
        events: number of events in all runs.
        seconds: duration of the simulation in real time.
        trace_hash: of the traces of all runs; the same cases have the same hash on any machine.
        faults, skipped: the number of faults, and of those that were not injected.
    """

    seeds: int
    failed: tuple[int, ...]
    events: int
    seconds: float
    trace_hash: str
    faults: int = 0
    skipped: int = 0


def run(case: Case) -> Result:
    """Run one case."""
    gc.disable()  # little could be freed before the end, and looking for it takes long
    try:
        return SimulatedRun(case).run()
    finally:
        gc.enable()


def run_seeds(
    cases: Iterable[Case],
    jobs: int,
    on_failure: Callable[[Result], object],
    on_result: Callable[[Result], object] = lambda result: None,
) -> Summary:
    """Run all cases.

    Args:
        jobs: number of processes. With 1, the cases run in this process.
        on_failure: called for each run that broke an invariant, in the order of the cases.
        on_result: called for each run.
    """
    started, events, failed, seeds = time.perf_counter(), 0, [], 0
    traces, faults, skipped = hashlib.sha256(), 0, 0
    for result in _results(list(cases), jobs):
        on_result(result)
        seeds += 1
        events += result.events
        faults += len(result.case.all_faults())
        skipped += len(result.skipped)
        traces.update(bytes.fromhex(result.trace_hash))
        if result.violation:
            failed.append(result.case.seed)
            on_failure(result)
    seconds = time.perf_counter() - started
    return Summary(seeds, tuple(failed), events, seconds, traces.hexdigest(), faults, skipped)


def _results(cases: list[Case], jobs: int) -> Iterable[Result]:
    jobs = min(jobs, len(cases))
    if jobs < 2:
        yield from map(run, cases)
        return
    with ProcessPoolExecutor(jobs, get_context("spawn")) as pool:
        yield from pool.map(run, cases, chunksize=min(CHUNK_SIZE, -(-len(cases) // jobs)))


# --- reducing a failed run ---------------------------------------------------------------------


def smallest(case: Case) -> Case:
    """Return the smallest case found that still fails."""
    return shrink(case, lambda smaller: bool(run(smaller).violation))


def shrink(case: Case, fails: Callable[[Case], bool], tries: int = MAX_TRIES) -> Case:
    """Remove faults, then rounds and peers, for as long as the case fails."""
    case = replace(case, faults=case.all_faults())
    found = True
    while found:
        found = False
        for smaller in _smaller(case):
            if not tries:
                return case
            tries -= 1
            if fails(smaller):
                case, found = smaller, True
                break
    return case


def _smaller(case: Case) -> Iterator[Case]:
    """Return the next cases to try, with the largest reductions first."""
    faults = case.all_faults()
    size = len(faults)
    while size:
        for start in range(0, len(faults), size):
            yield replace(case, faults=faults[:start] + faults[start + size :])
        size //= 2
    for rounds in sorted({1, case.rounds // 2, case.rounds - 1}):
        if 0 < rounds < case.rounds:
            yield replace(case, rounds=rounds)
    for peers in sorted({case.peers // 2, case.peers - 1}):
        if (MIN_SUM_MEMBERS if case.secure_sums else MIN_PEERS) <= peers < case.peers:
            yield replace(case, peers=peers)

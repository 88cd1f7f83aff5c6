"""``p2pfl-torrent simulate``: runs many peers on a simulated clock, with random faults by seed."""

from __future__ import annotations

import shlex
from argparse import Namespace

from p2pfl_torrent.cli.command_output import check_writable, progress_stream, write_json
from p2pfl_torrent.config.open_keys import AUTO
from p2pfl_torrent.simulation.fault_injector import parse_fault
from p2pfl_torrent.simulation.seed_runner import run_seeds, smallest
from p2pfl_torrent.simulation.simulated_run import CHUNKS, DEFAULT_MODE, Case, Result
from p2pfl_torrent.system.processes import usable_cores

DEFAULT_SEEDS = 10
MAX_REDUCED = 2  # failed runs that are reduced; others are rarely another bug


def run(arguments: Namespace) -> int:
    """Run all seeds, and print each failed one with the command that repeats it.

    Returns:
        0 if every seed passed, else 1.
    """
    check_writable(arguments.json)
    faults = tuple(map(parse_fault, arguments.mishap)) if arguments.mishap else None
    first = arguments.seed or 0
    seeds = arguments.seeds or (DEFAULT_SEEDS if arguments.seed is None else 1)
    sizes = arguments.scenario, arguments.peers, arguments.rounds
    options = {
        "mode": arguments.mode or (DEFAULT_MODE if arguments.draw_settings else AUTO),
        "secure_sums": arguments.secure_sums,
        "group_size": arguments.group_size,
        "draws_settings": arguments.draw_settings,
        "compression": arguments.compression,
        "deadline": None if arguments.deadline is None else arguments.deadline == "yes",
        "absence_timeout": arguments.absence_timeout,
        "chunks": arguments.chunks,
    }
    cases = [Case(*sizes, seed, faults, **options) for seed in range(first, first + seeds)]
    output, failed_cases = progress_stream(arguments.json), []

    def on_failure(result: Result) -> None:
        print(f"seed {result.case.seed}: {result.violation}", file=output)
        if result.case.draws_settings:
            settings = (f"{key}: {value}" for key, value in result.case.settings().items())
            print(f"  with {', '.join(settings)}", file=output)
        print(f"  repeat it: {repeat_command(result.case)}", file=output, flush=True)
        failed_cases.append(result.case)

    summary = run_seeds(cases, arguments.jobs or usable_cores(), on_failure)
    if faults is None:
        for case in failed_cases[:MAX_REDUCED]:
            found = smallest(case)
            command = repeat_command(found)
            print(f"smallest run of seed {case.seed} that fails: {command}", file=output)
            for fault in found.all_faults():
                print(f"  {fault.describe()}", file=output, flush=True)
    if summary.skipped:
        share = f"{summary.skipped} of {summary.faults} faults"
        print(f"{share} were not injected: too few peers would have been left", file=output)
    verdict = f"{_seeds(len(failed_cases))} failed" if failed_cases else "all passed"
    print(
        f"{_seeds(summary.seeds)} of {arguments.scenario}: {verdict}; {summary.events} events in "
        f"{summary.seconds:.1f} s, trace {summary.trace_hash[:16]}",
        file=output,
    )
    write_json(arguments.json, summary)
    return 1 if failed_cases else 0


def _seeds(number: int) -> str:
    return "1 seed" if number == 1 else f"{number} seeds"


def repeat_command(case: Case) -> str:
    """Return the command line that repeats a case."""
    words = ["p2pfl-torrent", "simulate", case.scenario, "--peers", str(case.peers)]
    words += ["--rounds", str(case.rounds), "--seed", str(case.seed)]
    if case.mode != AUTO and not case.draws_settings:
        words += ["--mode", case.mode]
    if case.compression:
        words += ["--compression", case.compression]
    if case.group_size:
        words += ["--group-size", str(case.group_size)]
    if case.deadline is not None:
        words += ["--deadline", "yes" if case.deadline else "no"]
    if case.absence_timeout is not None:
        words += ["--absence-timeout", f"{case.absence_timeout:g}"]
    if case.chunks != CHUNKS:
        words += ["--chunks", str(case.chunks)]
    if case.secure_sums:
        words.append("--secure-sums")
    if case.draws_settings:
        words.append("--draw-settings")
    for fault in case.faults or ():
        words += ["--mishap", str(fault)]
    return shlex.join(words)

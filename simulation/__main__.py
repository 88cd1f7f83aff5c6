"""``python -m simulation``: runs many peers on a simulated clock, with random faults by seed."""

import shlex
import sys
from argparse import Namespace, RawDescriptionHelpFormatter
from collections.abc import Sequence

from p2pfl_torrent.cli.argument_parser import CommandParser
from p2pfl_torrent.cli.arguments import whole_number
from p2pfl_torrent.cli.command_output import check_writable, progress_stream, write_json
from p2pfl_torrent.cli.exit_status import run_command
from p2pfl_torrent.config.open_keys import AUTO
from p2pfl_torrent.core.model.codecs import CODECS
from p2pfl_torrent.core.routes import MODES
from p2pfl_torrent.system.processes import usable_cores
from simulation.fault_injector import parse_fault
from simulation.scenarios import SCENARIOS
from simulation.seed_runner import run_seeds, smallest
from simulation.simulated_run import CHUNKS, DEFAULT_MODE, Case, Result

PROGRAM = "python -m simulation"
MAX_PEERS = 1000
DEFAULT_SEEDS = 10
MAX_REDUCED = 2  # failed runs that are reduced; others are rarely another bug


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command, and return its exit code; SystemExit after help or wrong arguments."""
    arguments = _parser().parse(argv)
    return run_command(PROGRAM, lambda: run(arguments), debug=arguments.debug)


def _parser() -> CommandParser:
    scenarios = (f"  {name:<10} {scenario.summary}" for name, scenario in SCENARIOS.items())
    parser = CommandParser(
        prog=PROGRAM,
        description="Run many peers on a simulated network and clock, with faults.",
        epilog="\n".join(["scenarios:", *scenarios]),
        formatter_class=RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add(
        "scenario",
        metavar="SCENARIO",
        choices=list(SCENARIOS),
        help="which faults happen; see below",
    )
    add("--peers", type=whole_number(2, MAX_PEERS), default=12, metavar="N",
        help="number of peers at the start (12)")  # fmt: skip
    add("--rounds", type=whole_number(1), default=4, metavar="R", help="number of rounds (4)")
    add("--mode", choices=[AUTO, *MODES], help="exchange mode, as federate.mode (auto)")
    add("--compression", choices=list(CODECS), metavar="CODEC",
        help="codec, as chunk.compression (as the mode has by default)")  # fmt: skip
    add("--group-size", type=whole_number(2), default=0, metavar="N",
        help="with --mode auto or reduce: average in groups, as topology.group_size")  # fmt: skip
    add("--secure-sums", action="store_true",
        help="with --mode auto or reduce: mask updates, as federate.secure_sums")  # fmt: skip
    add("--deadline", choices=("yes", "no"),
        help="whether rounds have a deadline (as the scenario says)")  # fmt: skip
    add("--absence-timeout", type=whole_number(0), metavar="SECONDS",
        help="how long rounds wait for a lost peer, as federate.absence_timeout")  # fmt: skip
    add("--chunks", type=whole_number(1, CHUNKS), default=CHUNKS, metavar="N",
        help=f"chunks of the model, at most {CHUNKS}; fewer are quicker")  # fmt: skip
    add("--draw-settings", action="store_true",
        help="let each seed also choose mode, codec, aggregator and the rest")  # fmt: skip
    add("--seed", type=whole_number(0), metavar="S",
        help="first seed (0); a seed always gives the same run")  # fmt: skip
    add("--seeds", type=whole_number(1), metavar="N",
        help="number of seeds to run (10, or 1 with --seed)")  # fmt: skip
    add("--jobs", type=whole_number(1), metavar="N", help="number of processes (one per core)")
    add("--mishap", action="append", metavar="TEXT",
        help="fault to inject instead of the seed's, as this command prints it after a failure; "
        "repeatable")  # fmt: skip
    add("--json", metavar="FILE", help="write the summary as JSON; - is standard output")
    add("--debug", action="store_true", help="show the traceback of an error")
    return parser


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
    words = [*PROGRAM.split(), case.scenario, "--peers", str(case.peers)]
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


if __name__ == "__main__":
    sys.exit(main())

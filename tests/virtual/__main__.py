"""Runs real peers on virtual time, with the settings and faults that each seed draws."""

import argparse
import sys
from collections.abc import Callable, Sequence

from tests.simulation.exemptions import describe_exemptions
from tests.virtual.cases import (
    Case,
    Outcome,
    with_drawn_mode,
    with_holds,
    with_min_work,
    with_slow_machines,
)
from tests.virtual.deadline_cases import draw_deadline_case
from tests.virtual.fault_cases import draw_case, with_distant_relay, with_new_key
from tests.virtual.healthy_cases import draw_healthy_case
from tests.virtual.machine_options import add_machine_options
from tests.virtual.outcome_names import EXEMPTIBLE, SPLIT_ROUNDS
from tests.virtual.power_cuts import draw_cut_case, run_against_kill
from tests.virtual.runner import open_runner
from tests.virtual.split_cases import draw_split_case
from tests.virtual.unused_deadlines import draw_case_without_deadline, run_twice

PROGRAM = "python -m tests.virtual"
KINDS = {
    "--deadlines": "draw slow links and a deadline",
    "--splits": "split the network, and heal it in a drawn round",
    "--relayed": "let a distant node relay for all",
    "--power-cuts": "lose what disks have not synced",
    "--healthy": "draw swarms in which nothing fails",
    "--unused-deadline": "run such swarms without a deadline, and with one that never passes",
}
HEALTHY_KINDS = ("--healthy", "--unused-deadline")

Runner = Callable[[Case], Outcome]


def main() -> int:
    """Run a range of seeds; return 1 if any has failed."""
    options = parse_options(sys.argv[1:])
    with open_runner() as run:
        return int(bool(run_seeds(options, run)))


def parse_options(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=PROGRAM, description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--seeds", type=int, default=1, help="how many to run (default: 1)")
    parser.add_argument("--log", action="store_true", help="print each case and all its events")
    kinds = parser.add_mutually_exclusive_group()
    for kind, meaning in KINDS.items():
        kinds.add_argument(kind, dest="kind", action="store_const", const=kind, help=meaning)
    parser.add_argument("--no-holds", action="store_true", help="hold no task back")
    add_machine_options(parser)
    options = parser.parse_args(arguments)
    if options.seeds < 1:
        parser.error("--seeds must be 1 or more")
    if options.kind in (*HEALTHY_KINDS, "--splits") and (options.unequal or options.min_work < 1):
        parser.error(f"{options.kind} takes neither --unequal nor --min-work")
    return options


def run_seeds(options: argparse.Namespace, run: Runner) -> list[int]:
    """Print the outcome of each seed and a summary, and return the seeds that have failed."""
    failed = []
    exemptions = []
    drawn = 0
    missed = 0
    for seed in range(options.seed, options.seed + options.seeds):
        case = draw_for(options, seed, run)
        outcome = _run_as_kind(options.kind, case, run)
        if options.log:
            print(case, *outcome.log, sep="\n")
        print(*_describe(options.kind, seed, case, outcome), sep="\n  ", flush=True)
        exemptions.append(outcome.exemptions)
        drawn += len(case.faults) + bool(case.cut) + bool(case.split)
        missed += len(outcome.missed)
        if outcome.problems:
            failed.append(seed)
    print(*describe_exemptions(EXEMPTIBLE, exemptions), sep="\n")
    if options.kind not in HEALTHY_KINDS:
        print(f"{drawn - missed} of {drawn} faults were injected.")
    print(f"Failed seeds: {failed or 'none'}")
    if failed and not options.log:
        print(f"To see the events: {_command(options)} --seed {failed[0]} --log")
    return failed


def draw_for(options: argparse.Namespace, seed: int, run: Runner) -> Case:
    """Return the case of a seed. A power cut is drawn among the syncs of an undisturbed run."""
    match options.kind:
        case "--healthy":
            return draw_healthy_case(seed)
        case "--unused-deadline":
            return draw_case_without_deadline(seed)
        case "--power-cuts":
            return draw_cut_case(run, seed)
        case "--splits":
            return _with_chosen_holds(options, draw_split_case(seed))
    draw = draw_deadline_case if options.kind == "--deadlines" else draw_case
    case = with_drawn_mode(with_new_key(_with_chosen_holds(options, draw(seed))))
    if options.kind == "--relayed":
        case = with_distant_relay(case)
    if options.unequal or options.min_work < 1:
        case = with_slow_machines(case)
    return with_min_work(case, options.min_work)


def _with_chosen_holds(options: argparse.Namespace, case: Case) -> Case:
    return case if options.no_holds else with_holds(case)


def _run_as_kind(kind: str | None, case: Case, run: Runner) -> Outcome:
    match kind:
        case "--power-cuts":
            return run_against_kill(run, case)
        case "--unused-deadline":
            return run_twice(run, case)
    return run(case)


def _describe(kind: str | None, seed: int, case: Case, outcome: Outcome) -> list[str]:
    split_rounds = kind == "--deadlines" and outcome.figures.get(SPLIT_ROUNDS)
    return [
        f"seed {seed}: {'FAILED' if outcome.problems else 'passed'}; "
        f"{len(case.trainings)} sites, {_summarise(kind, case)}, "
        f"{outcome.seconds:.0f} s in {outcome.cpu_seconds:.1f} s, trace {outcome.trace}",
        *outcome.problems,
        *([f"{SPLIT_ROUNDS}: {split_rounds:g}"] if split_rounds else []),
        *(f"not checked: {name} ({why})" for name, why in outcome.exemptions.items()),
        *(f"not injected: {fault}" for fault in outcome.missed),
    ]


def _summarise(kind: str | None, case: Case) -> str:
    match kind:
        case "--healthy" | "--unused-deadline":
            return case.settings.get("federate.mode", "auto")
        case "--power-cuts":
            return f"{case.settings}, {case.cut}"
        case "--splits":
            split = case.split
            rounds = f"rounds {split.first} to {split.last} of {case.rounds}"
            return f"{case.settings}, {list(split.part)} apart in {rounds}"
        case "--deadlines":
            return f"{case.program}, {case.settings['topology.type']}"
    return case.program


def _command(options: argparse.Namespace) -> str:
    """Return the command with the options that decide the case of a seed."""
    words = [PROGRAM, options.kind]
    words += ["--no-holds"] * options.no_holds
    words += ["--unequal"] * options.unequal
    words += [f"--min-work {options.min_work}"] * (options.min_work < 1)
    return " ".join(filter(None, words))


if __name__ == "__main__":
    sys.exit(main())

"""Runs real peers on virtual time, with the settings and faults that each seed draws."""

import argparse
import sys

from tests.simulation.exemptions import describe_exemptions
from tests.virtual.cases import with_drawn_mode, with_holds, with_min_work, with_slow_machines
from tests.virtual.deadline_cases import draw_deadline_case
from tests.virtual.fault_cases import draw_case, with_distant_relay, with_new_key
from tests.virtual.healthy_cases import draw_healthy_case
from tests.virtual.machine_options import add_machine_options
from tests.virtual.outcome_names import EXEMPTIBLE, SPLIT_ROUNDS
from tests.virtual.power_cuts import draw_cut_case, run_against_kill
from tests.virtual.runner import open_runner
from tests.virtual.unused_deadlines import draw_case_without_deadline, run_twice


def main() -> int:
    """Run a range of seeds; return 1 if any has failed."""
    parser = argparse.ArgumentParser(prog="python -m tests.virtual", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--seeds", type=int, default=1, help="how many to run (default: 1)")
    parser.add_argument("--log", action="store_true", help="print each case and all its events")
    kinds = parser.add_mutually_exclusive_group()
    kinds.add_argument("--deadlines", action="store_true", help="draw slow links and a deadline")
    kinds.add_argument("--relayed", action="store_true", help="let a distant node relay for all")
    kinds.add_argument("--power-cuts", action="store_true", help="lose what disks have not synced")
    kinds.add_argument("--healthy", action="store_true", help="draw swarms in which nothing fails")
    kinds.add_argument(
        "--unused-deadline",
        action="store_true",
        help="run such swarms without a deadline, and with one that never passes",
    )
    parser.add_argument("--no-holds", action="store_true", help="hold no task back")
    add_machine_options(parser)
    options = parser.parse_args()
    if options.seeds < 1:
        parser.error("--seeds must be 1 or more")
    failed, drawn, missed = [], 0, 0
    exemptions = []
    is_healthy = options.healthy or options.unused_deadline
    if is_healthy and (options.unequal or options.min_work < 1):
        parser.error("healthy swarms take neither --unequal nor --min-work")
    draw_healthy = draw_case_without_deadline if options.unused_deadline else draw_healthy_case
    draw = draw_deadline_case if options.deadlines else draw_case
    with open_runner() as run:
        for seed in range(options.seed, options.seed + options.seeds):
            if is_healthy:
                case = draw_healthy(seed)
                summary = (
                    f"{len(case.trainings)} sites, {case.settings.get('federate.mode', 'auto')}"
                )
            elif options.power_cuts:
                case = draw_cut_case(run, seed)
                summary = f"{len(case.trainings)} sites, {case.settings}, {case.cut}"
                drawn += 1
            else:
                case = draw(seed) if options.no_holds else with_holds(draw(seed))
                case = with_drawn_mode(with_new_key(case))
                case = with_distant_relay(case) if options.relayed else case
                case = with_slow_machines(case) if options.unequal or options.min_work < 1 else case
                case = with_min_work(case, options.min_work)
                summary = f"{len(case.trainings)} sites, {case.program}"
                if options.deadlines:
                    summary += f", {case.settings['topology.type']}"
                drawn += len(case.faults)
            if options.power_cuts:
                outcome = run_against_kill(run, case)
            else:
                outcome = run_twice(run, case) if options.unused_deadline else run(case)
            exemptions.append(outcome.exemptions)
            splits = options.deadlines and outcome.figures.get(SPLIT_ROUNDS)
            if options.log:
                print(case, *outcome.log, sep="\n")
            print(
                f"seed {seed}: {'FAILED' if outcome.problems else 'passed'}; "
                f"{summary}, {outcome.seconds:.0f} s in "
                f"{outcome.cpu_seconds:.1f} s, trace {outcome.trace}",
                *outcome.problems,
                *([f"{SPLIT_ROUNDS}: {splits:g}"] if splits else []),
                *(f"not checked: {name} ({why})" for name, why in outcome.exemptions.items()),
                *(f"not injected: {fault}" for fault in outcome.missed),
                sep="\n  ",
                flush=True,
            )
            missed += len(outcome.missed)
            if outcome.problems:
                failed.append(seed)
    print(*describe_exemptions(EXEMPTIBLE, exemptions), sep="\n")
    if not is_healthy:
        print(f"{drawn - missed} of {drawn} faults were injected.")
    print(f"Failed seeds: {failed or 'none'}")
    if failed and not options.log:
        kind = " --deadlines" if options.deadlines else ""
        kind += " --relayed" if options.relayed else ""
        kind += " --power-cuts" if options.power_cuts else ""
        kind += " --healthy" if options.healthy else ""
        kind += " --unused-deadline" if options.unused_deadline else ""
        kind += " --no-holds" if options.no_holds else ""
        kind += " --unequal" if options.unequal else ""
        kind += f" --min-work {options.min_work}" if options.min_work < 1 else ""
        print(f"To see the events: {parser.prog}{kind} --seed {failed[0]} --log")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())

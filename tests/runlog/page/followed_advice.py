"""Checks explanations by following them: ``python -m tests.runlog.page.followed_advice``.

Each fleet runs five times on virtual time: as it is, with the blamed link sped up, with a deadline
that is too short, with the advised one, and as ``plan`` or ``topology --rate`` advises.
The truth comes from the peers' events, without the code of the report.
"""

import argparse
import os
import re
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from p2pfl_torrent.cli.commands.topology_command import build_overlay
from p2pfl_torrent.cli.exchange_estimate import estimate_exchange
from p2pfl_torrent.cli.needed_link import estimate_needed_link
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.user_events import RoundFinished
from p2pfl_torrent.runlog import read_events
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.run_reader import load_run
from tests.runlog.page.run_plans import MEGABYTE, VALUES, RunPlan, open_runner
from tests.runlog.page.slow_fleets import SlowFleet, draw_fleet
from tests.virtual.fork_server import MEMORY_DISK

FLEETS = 20
TRUE_SHARE = 0.9  # of the fleets, in which each explanation must hold


class Outcome:
    """What the logs of a run show.

    Attributes:
        seconds: from the end of the first round's training to the end of the last round.
        longest: the seconds of the longest exchange.
        cut: the number of rounds in which any peer lacked a part of an update.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        ends = [
            (logged.t, logged.event.report)
            for site in folder.iterdir()
            for logged in read_events(site)
            if isinstance(logged.event, RoundFinished)
        ]
        trained = max(t - report.seconds for t, report in ends if report.round == 1)
        self.seconds = max(t for t, _ in ends) - trained
        self.longest = max(report.seconds for _, report in ends)
        cut = {
            report.round
            for _, report in ends
            if report.completeness < 1
            or any(own.status not in ("complete", "late") for own in report.owners)
        }
        self.cut = len(cut)

    def figure(self, pattern: str) -> float:
        """Return a figure in the report's sentences; 0 if there is none."""
        found = re.search(pattern, "\n".join(Findings(load_run(self._folder)).sentences))
        return float(found[1]) if found else 0.0


@dataclass(frozen=True)
class Verdict:
    is_true: bool
    figures: str


def check_fleet(
    seed: int, runner: Callable[[RunPlan, Path], None], folder: Path
) -> dict[str, Verdict]:
    """Return a verdict on each explanation of a fleet."""

    def run(name: str, fleet: SlowFleet) -> Outcome:
        runner(fleet.plan, folder / name)
        return Outcome(folder / name)

    fleet = draw_fleet(seed)
    blame = f"s{fleet.slow}'s link was slow"
    patient = run("patient", fleet)
    stated = patient.figure(rf"{blame}.* ([\d.]+) s longer")
    measured = patient.seconds - run("fast", fleet.with_fast_link()).seconds
    cost = Verdict(abs(stated - measured) <= measured / 3, f"{stated:g} s for {measured:.0f} s")

    cut = run("cut", fleet.with_deadline(fleet.cut_share * patient.longest))
    deadline = Verdict(False, "none")
    # An exchange of a few seconds has too few samples to show a full link, so none may be blamed.
    if seconds := cut.figure(rf"(?:{blame}|The exchange).*the deadline to ([\d.]+)"):
        advised = run("advised", fleet.with_deadline(seconds))
        deadline = Verdict(
            advised.cut <= 1 and seconds <= 2 * advised.longest,
            f"{seconds:g} s, longest {advised.longest:.1f} s, {advised.cut} cut",
        )

    follow = _with_estimated_deadline if seed % 2 else _with_needed_link
    # These estimates know nothing of training, so the slow site trains as long as the first.
    even = fleet.with_link(training=fleet.plan.sites[0].training)
    planned = run("planned", follow(even.with_deadline(patient.longest)))
    return {
        "cost": cost,
        "deadline": deadline,
        "plan": Verdict(planned.cut <= 1, f"{planned.cut} cut"),
    }


def _swarm(fleet: SlowFleet):
    """Return the configuration, the neighbours and the model's megabytes."""
    plan = fleet.plan
    config = PeerConfig.from_mapping({**plan.keys, "federate.client_num": len(plan.sites)})
    return config, build_overlay(config, 1).neighbours, 4 * VALUES * plan.chunks / MEGABYTE


def _with_needed_link(fleet: SlowFleet) -> SlowFleet:
    round_trip = 2 * fleet.plan.sites[fleet.slow].delay
    needed = estimate_needed_link(*_swarm(fleet)).with_round_trip(round_trip)
    return fleet.with_link(rate=needed.up, downlink_factor=needed.down / needed.up)


def _with_estimated_deadline(fleet: SlowFleet) -> SlowFleet:
    site = fleet.plan.sites[fleet.slow]
    megabits = 8 * site.rate * min(1.0, site.downlink_factor) / MEGABYTE
    return fleet.with_deadline(estimate_exchange(*_swarm(fleet), megabits).least_timeout)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="of the first fleet")
    parser.add_argument("--seeds", type=int, default=FLEETS, help="number of fleets")
    parser.add_argument("--keep", help="a new folder for the logs")
    arguments = parser.parse_args()
    true = {"cost": 0, "deadline": 0, "plan": 0}
    parent = MEMORY_DISK if os.access(MEMORY_DISK, os.W_OK) else None
    with open_runner() as runner, tempfile.TemporaryDirectory(dir=parent) as temporary:
        for seed in range(arguments.seed, arguments.seed + arguments.seeds):
            folder = Path(arguments.keep or temporary, str(seed)).absolute()
            parts = []
            for name, verdict in check_fleet(seed, runner, folder).items():
                true[name] += verdict.is_true
                parts.append(f"{name} {verdict.figures}{'' if verdict.is_true else ' (WRONG)'}")
            print(f"{seed} {draw_fleet(seed).kind}: {'; '.join(parts)}", flush=True)
    print(", ".join(f"{name}: true in {n} of {arguments.seeds}" for name, n in true.items()))
    return int(min(true.values()) < TRUE_SHARE * arguments.seeds)


if __name__ == "__main__":
    sys.exit(main())

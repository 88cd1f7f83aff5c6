"""Launches a small fleet: ``python -m tests.testnet.launching NAME BACKEND PEERS [FAULTS]``."""

import json
import signal
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.runlog.view.display import create_console
from testnet.backends import plain_processes
from testnet.launcher import FleetJob, run_fleet
from testnet.network import measure
from testnet.plans.plan import Limits, LinkShape
from testnet.processes.cgroups import hierarchies
from testnet.testnet_errors import TestnetError, Unavailable
from tests.testnet.fleets import WIDE_TOLERANCE
from tests.testnet.plans import a_plan

DEVICES = ("phone", "raspberry_pi")
LIMITS = Limits(cpus=1.0, memory=2 << 30, pids=500)  # high enough not to slow a peer down
ROUNDS = 16  # each takes half a second, and the run must outlast what a test does to it


def a_job(
    run: str, backend: str, peers: int, faults: Sequence[Mapping[str, Any]] = (), rounds: int = 2
) -> FleetJob:
    """Describe peers that learn digits, with rounds of a few seconds."""
    plan = a_plan(peers, devices=DEVICES, backend=backend, run=run, link=LinkShape(), limits=LIMITS)
    plan = replace(plan, limited=_limits_hold())
    if backend == "netns":
        plan = replace(
            plan, bootstrap="198.18.0.1", bootstrap_port=4001, shaping="rates",
            peers=tuple(
                replace(
                    peer, address=f"198.18.0.{peer.number + 1}", port=4001,
                    link=LinkShape(up=50e6, down=100e6),
                )
                for peer in plan.peers
            ),
        )  # fmt: skip
    config = PeerConfig.from_mapping(
        {
            "swarm": {"name": run, "seed": 1},
            "federate": {
                "client_num": peers, "total_round_num": rounds, "join_timeout": 120.0,
                "train_timeout": 60.0, "mode": "swarm",
            },
            "topology": {"type": "full"},
            "bittorrent": {"timeout": 20.0, "linger": 2.0},
            "task": {"recipe": "digits"},
        }
    )  # fmt: skip
    return FleetJob(plan, b"# a test's fleet\n", config, "full", faults, WIDE_TOLERANCE)


def _limits_hold() -> bool:
    try:
        hierarchies()
    except Unavailable:
        return False
    return True


def main(arguments: Sequence[str]) -> int:
    """Run the fleet, and return an exit code."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    plain_processes.COPIED = 1  # fork even few peers: otherwise each would import for seconds
    measure.ECHO_SECONDS = 0.5
    run, backend, peers, *faults = arguments
    tables = json.loads(faults[0]) if faults else []
    job = a_job(run, backend, int(peers), tables, ROUNDS)
    try:
        summary = run_fleet(job, lambda run: create_console())
    except TestnetError as error:
        print(error, file=sys.stderr)
        return 1
    return 1 if summary["problem"] else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

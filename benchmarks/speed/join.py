"""Measures how fast a newcomer gets the model from members with slow uplinks.

    python -m benchmarks join --members 8 --megabytes 100 --uplink 30 --json -

Each member has a network namespace with a shaped uplink; needs root and iproute2. The newcomer's
link is not limited. Its time runs from when it listens until it can train. It is compared with the
time in which one member's link could carry the model.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from dataclasses import replace

from benchmarks.harness.child_process import ProcessGroup
from benchmarks.harness.link_namespaces import (
    LinkRates,
    NetworkError,
    NetworkNamespace,
    shaped_namespaces,
)
from benchmarks.harness.links_meter import measure as goodputs
from benchmarks.harness.results_output import create_parser, format_table, write
from benchmarks.swarm_member import MemberSpec

METER_SECONDS = 4.0


def seconds_to_join(namespaces: Sequence[NetworkNamespace], megabytes: float) -> float:
    """Start members in all namespaces but the last, and return how long a newcomer there needs."""
    *members, last = namespaces
    federate = {"mode": "swarm", "client_num": len(members), "join_timeout": 300.0}
    entry: list[str] = []

    def spec(place: int) -> MemberSpec:
        network = {"listen": [f"/ip4/{namespaces[place].address}/tcp/0"], "bootstrap": list(entry)}
        return MemberSpec({"federate": federate, "network": network}, place, megabytes)

    with ProcessGroup() as processes:
        fleet = []
        for place, namespace in enumerate(members):
            within = namespace.enter_command
            fleet.append(
                processes.start(f"member {place}", "swarm_member", spec(place), within=within)
            )
            entry = entry or [fleet[0].wait_for("address")["address"]]
        for process in fleet:
            process.wait_for("ready")
        other_weights = replace(spec(len(members)), start_seed=1)
        newcomer = processes.start(
            "newcomer", "swarm_member", other_weights, within=last.enter_command
        )
        newcomer.wait_for("address")
        began = time.monotonic()
        return float(newcomer.wait_for("ready")["at"]) - began


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    args = create_parser(
        "join", "A newcomer fetches the model from all members.",
        ("--members", 8, "N"), ("--megabytes", 100.0, "MB"), ("--uplink", 30.0, "MBIT"),
    ).parse_args(argv)  # fmt: skip
    links = [*[LinkRates(up=args.uplink * 1e6)] * args.members, LinkRates()]
    try:
        with shaped_namespaces(links) as namespaces:
            [link] = goodputs(namespaces[:1], namespaces[-1], METER_SECONDS)
            seconds = seconds_to_join(namespaces, args.megabytes)
    except NetworkError as error:
        print(error, file=sys.stderr)
        return 1
    from_one = args.megabytes * 1e6 / link.up
    result = {"seconds": seconds, "seconds_from_one": from_one, "speedup": from_one / seconds}
    write(args.json, result, format_table([result]))
    return 0

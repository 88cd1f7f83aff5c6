"""Lists the faults that a fleet's file plans."""

from collections import defaultdict
from collections.abc import Iterator

from testnet.faults import timeline
from testnet.faults.fault_schema import WHEN, WHO, FaultTable
from testnet.faults.fleet_faults import format_peers
from testnet.plans.description import Fleet
from testnet.plans.plan import Plan


def describe_faults(fleet: Fleet, plan: Plan) -> Iterator[str]:
    """Yield a line for each table of faults, with the peers that the seed has drawn for it."""
    peers: defaultdict[str, set[str]] = defaultdict(set)
    for timed in timeline.read(fleet.faults, plan, fleet.expected_seconds):
        peers[timed.action.fault.partition("/")[0]].update(timed.action.peers)
    for position, raw in enumerate(fleet.faults, 1):
        table = FaultTable(position, raw)
        round, seconds = table.when()
        when = f"{seconds:g} s after" if seconds else "when"
        line = f"{when} round {round} begins: {table.action}"
        if affected := peers[f"faults[{position}]"]:
            line += f" {format_peers(list(affected))}"
        details = [f"{key} = {raw[key]}" for key in raw if key not in ("action", *WHEN, *WHO)]
        yield f"{line} ({', '.join(details)})" if details else line

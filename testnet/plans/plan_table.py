"""Prints a plan as a table: the peers with their limits, and what this machine cannot provide."""

from collections.abc import Callable, Iterator
from itertools import groupby
from pathlib import Path

from rich.console import Console

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.runlog.view.terminal_tables import FittedTable
from testnet import units
from testnet.faults.fault_list import describe_faults
from testnet.plans.description import Fleet, own_topology, swarm_config
from testnet.plans.graph_checks import describe_centre, graph_changes
from testnet.plans.plan import GpuShare, LinkShape, PeerPlan, Plan
from testnet.runs.simulation_summary import describe_charges

COLUMNS = ("peers", "device", "cores", "memory", "up", "down", "delay", "loss")
ENFORCEMENTS = {
    "mig": "a slice made by MIG",
    "mps": "enforced by MPS",
    "cooperative": "enforced by the peer itself",
    "none": "not enforced",
}
SHAPINGS = {
    "netem": "rates by htb, delay and loss by netem",
    "queue": "rates by htb, delay and loss by a queue in user space",
    "rates": "rates by htb",
    "simulated": "simulated",
    "none": "not shaped",
}


def show(plan: Plan, fleet: Fleet, console: Console) -> None:
    """Print a plan. Peers with the same properties share a line."""
    print_line = console.print
    config = swarm_config(fleet, plan)
    rounds = fleet.known_rounds
    topology = own_topology(fleet) or config.topology_type()
    print_line(
        f"{plan.run}: {len(plan.peers)} peers on {plan.backend}, {topology}, "
        f"{f'{rounds} rounds, ' if rounds else ''}seed {plan.seed}; links: {SHAPINGS[plan.shaping]}"
        f"{f'; TCP by {plan.congestion}' if plan.congestion else ''}",
        markup=False, soft_wrap=True,
    )  # fmt: skip
    print_line(_describe_workload(fleet, config), markup=False, soft_wrap=True)
    if plan.is_virtual:
        print_line(_describe_time(plan), markup=False, soft_wrap=True)
    if sentence := graph_changes(fleet).describe_made_mutual():
        print_line(sentence, markup=False, soft_wrap=True)
    if sentence := describe_centre(fleet, plan):
        print_line(sentence, markup=False, soft_wrap=True)
    table = FittedTable(["memory", "cores"])
    for name in COLUMNS:
        table.add_column(name, no_wrap=True)
    for row in rows(plan):
        table.add_row(*row)
    print_line(table)
    for share, group in groupby(plan.peers, key=lambda peer: peer.gpu):
        if share is not None:
            peers = list(group)
            print_line(f"{_span(peers[0], peers[-1])}: {_describe_gpu(share)}", markup=False)
    if fleet.faults:
        print_line("Faults:")
    for line in describe_faults(fleet, plan):
        print_line(f"- {line}", markup=False, soft_wrap=True)
    if plan.not_enforced:
        print_line("Different from what the fleet asks for:", markup=False)
    for sentence in plan.not_enforced:
        print_line(f"- {sentence}", markup=False, soft_wrap=True)


def rows(plan: Plan) -> Iterator[tuple[str, ...]]:
    """Yield the lines of the table, in the order of ``COLUMNS``."""
    shaped = plan.shaping != "none"
    for _, group in groupby(plan.peers, key=_alike):
        peers = list(group)
        first, last = peers[0], peers[-1]
        yield (
            _span(first, last),
            f"{first.device} ({first.site})" if first.site else first.device,
            _or_all(first.limits.cpus, lambda cpus: f"{cpus:g}"),
            _or_all(first.limits.memory, units.size),
            *_link(first.link if shaped else LinkShape()),
        )


def _alike(peer: PeerPlan) -> tuple[object, ...]:
    return (peer.device, peer.limits, peer.link)


def _span(first: PeerPlan, last: PeerPlan) -> str:
    """Return ``peer-3..5``, or the name of a single peer."""
    return first.name if first == last else f"{first.name}..{last.number}"


def _link(link: LinkShape) -> tuple[str, str, str, str]:
    return (
        _or_all(link.up, units.rate),
        _or_all(link.down, units.rate),
        units.time(link.delay) if link.delay else "-",
        units.percent(link.loss) if link.loss else "-",
    )


def _or_all(value: float | None, written: Callable[[float], str]) -> str:
    return "-" if value is None else written(value)


def _describe_gpu(share: GpuShare) -> str:
    return f"{share.thousandths / 10:g} % of GPU {share.device}, {ENFORCEMENTS[share.enforced]}"


def _describe_time(plan: Plan) -> str:
    charges = describe_charges(
        [peer.step_time or 0.0 for peer in plan.peers],
        [peer.round_time or 0.0 for peer in plan.peers],
    )
    return f"Time is simulated, with {charges}, divided by a device's cores."


def _describe_workload(fleet: Fleet, config: PeerConfig) -> str:
    """Say what the peers run, and how they average."""
    program = Path(fleet.workload.program).name
    parts = [f"mode {config.federate.mode}", f"compression {config.chunk.compression}"]
    if config.deadline is not None:
        parts.append(f"deadline {config.bittorrent.timeout:g} s")
    if config.federate.secure_sums:
        parts.append("secure sums")
    if config.privacy.noise_multiplier:
        parts.append("noise")
    unless = ", unless the program chooses otherwise" if program else ""
    return f"Peers run {program or f'the recipe {config.task.recipe}'}: {', '.join(parts)}{unless}."

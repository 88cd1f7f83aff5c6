"""Prints a plan as a table: the peers with their limits, and what this machine cannot provide."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import groupby

from rich.console import Console
from rich.table import Table

from testnet import units
from testnet.plans.plan import GpuShare, LinkShape, PeerPlan, Plan

COLUMNS = ("peers", "device", "cores", "memory", "up", "down", "delay", "loss", "GPU", "held by")
SHAPINGS = {
    "netem": "rates by htb, delay and loss by netem",
    "queue": "rates by htb, delay and loss by a queue in user space",
    "rates": "rates by htb",
    "none": "not shaped",
}


def show(plan: Plan, rounds: int, topology: str, console: Console) -> None:
    """Print a plan. Peers with the same properties share a line."""
    print_line = console.print
    print_line(
        f"{plan.run}: {len(plan.peers)} peers on {plan.backend}, {topology}, {rounds} rounds, seed "
        f"{plan.seed}; links: {SHAPINGS[plan.shaping]}"
        f"{f'; TCP by {plan.congestion}' if plan.congestion else ''}",
        markup=False, soft_wrap=True,
    )  # fmt: skip
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim")
    for name in COLUMNS:
        table.add_column(name, no_wrap=True)
    for row in rows(plan):
        table.add_row(*row)
    print_line(table)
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
            *_gpu(first.gpu),
        )


def _alike(peer: PeerPlan) -> tuple[object, ...]:
    return (peer.device, peer.limits, peer.link, peer.gpu)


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


def _gpu(share: GpuShare | None) -> tuple[str, str]:
    if share is None:
        return "-", "-"
    return f"{share.thousandths / 1000:g} of {share.device}", share.enforced

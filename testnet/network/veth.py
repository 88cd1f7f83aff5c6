"""Shapes the virtual cable between a node and the switch: rates by htb, delay and loss by netem.

Delays and losses are at the switch: according to tc-netem(8), TCP would notice a packet that is
lost at its sender, as on no real link. Since a queue can only hold what leaves a device, packets
from a node are redirected through an extra device (an ifb). The commands for netem are tested, but
never ran; a kernel without it uses ``testnet.network.queue``.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from testnet.backends import BOOTSTRAP, PROBE
from testnet.network.command import batch, run_command
from testnet.plans.plan import LinkShape, Plan, Shaping
from testnet.testnet_errors import BackendError

QUEUE_SECONDS = (
    0.25  # of data in a link's queue: a longer one adds delay, a shorter one wastes rate
)
LEAST_QUEUE = 32 << 10  # bytes: two unsplit packets of TCP's first flight
BURST_SECONDS = 0.001  # of data that may leave at once, since timers are no finer
LEAST_BURST = 1_600  # bytes: one packet
MOST_BURST = 125_000  # bytes: a millisecond at 1 Gbit/s

UNLIMITED = 100e9  # bit/s: for a bucket that only carries netem
PACKET = 1500  # bytes
SPARE = 1.5  # times the packets that fit into the delay at full size, since some are smaller
LEAST_PACKETS = 64
MOST_PACKETS = 100_000

MAX_UNBUNDLED_RATE = 100e6  # bit/s: up to this rate packets are sent and lost one by one
MOST_SEGMENTS = 65_535


def check_link_change(plan: Plan, node: str, link: LinkShape) -> None:
    """Raise BackendError if a link cannot have these properties in this run."""
    if node in (BOOTSTRAP, PROBE):
        raise BackendError(f"The link of {node} is not limited: name a peer.")
    if plan.shaping == "none":
        raise BackendError(
            f"The links of run {plan.run} cannot be changed: it was started without network "
            "simulation. To change them, set network_simulation = true in the fleet's file and "
            "start it again."
        )
    planned = plan.peer(node).link
    if plan.shaping == "rates" and (link.delay, link.loss) != (planned.delay, planned.loss):
        raise BackendError(
            "Delay and loss cannot be changed: this machine has neither netem nor NFQUEUE, so only "
            "rates are shaped."
        )


def segments_option(link: LinkShape, shaping: Shaping) -> str:
    """Return how many packets may pass the link as one, as an option of ``ip link``."""
    one_by_one = shaping != "none" and link.up is not None and link.up <= MAX_UNBUNDLED_RATE
    return f"gso_max_segs {1 if one_by_one else MOST_SEGMENTS}"


@dataclass(frozen=True, slots=True)
class VethPair:
    """The two ends of a cable (a veth pair).

    Attributes:
        enter_node: words that run a command in the node's network when put before it.
        device: the cable's end there.
        enter_switch: words that run a command in the switch's network when put before it.
        switch_device: the cable's end there.
    """

    enter_node: tuple[str, ...]
    device: str
    enter_switch: tuple[str, ...]
    switch_device: str


@dataclass(frozen=True, slots=True)
class ShapingCommands:
    """Commands that shape new cables: lines for ``ip -batch`` and ``tc -batch``.

    Attributes:
        inside: for tc in the node's network.
        made: for ip in the switch's network, to run first.
        outside: for tc in the switch's network.
    """

    inside: list[str]
    made: list[str]
    outside: list[str]


def new_link_commands(device: str, port: str, link: LinkShape, shaping: Shaping) -> ShapingCommands:
    """Return the commands for a new cable, without the queue's delay and loss."""
    if shaping == "none":
        return ShapingCommands([], [], [])
    inside = rate_commands(device, link.up, had=False)
    if shaping != "netem":
        return ShapingCommands(inside, [], rate_commands(port, link.down, had=False))
    outside = [
        *delay_down(port, link, had=False),
        *redirect_ingress(port),
        *delay_up(port, link),
    ]
    return ShapingCommands(inside, create_ingress_device(port), outside)


def shape(wire: VethPair, link: LinkShape, shaping: Shaping) -> None:
    """Shape a cable, whatever its shape was. The queue's delay and loss are set elsewhere.

    Raises:
        BackendError: the system refused.
    """
    if shaping == "none":
        return
    had = _has_bucket(wire.enter_switch, wire.switch_device)
    batch(
        "tc",
        wire.enter_node,
        rate_commands(wire.device, link.up, _has_bucket(wire.enter_node, wire.device)),
    )
    if shaping != "netem":
        batch("tc", wire.enter_switch, rate_commands(wire.switch_device, link.down, had))
        return
    batch("tc", wire.enter_switch, delay_down(wire.switch_device, link, had))
    if f" {ingress_device(wire.switch_device)}: " not in run_command(
        [*wire.enter_switch, "ip", "-o", "link", "show"]
    ):
        batch("ip", wire.enter_switch, create_ingress_device(wire.switch_device))
        batch("tc", wire.enter_switch, redirect_ingress(wire.switch_device))
    batch("tc", wire.enter_switch, delay_up(wire.switch_device, link))


def rate_commands(device: str, rate: float | None, had: bool) -> list[str]:
    """Return tc commands that limit a device to a rate in bit/s; None removes the limit.

    Args:
        had: whether the device has a limit. It is then changed without losing queued packets.
    """
    if rate is None:
        return [f"qdisc del dev {device} root"] if had else []
    return [*_bucket(device, rate, had), _queue(device, rate)]


def _bucket(device: str, rate: float, had: bool) -> list[str]:
    """Return the commands for the token bucket alone, without its queue."""
    burst = round(min(MOST_BURST, max(LEAST_BURST, rate / 8 * BURST_SECONDS)))
    limit = f"rate {rate:.0f} ceil {rate:.0f} burst {burst} cburst {burst} quantum 1514"
    root = [] if had else [f"qdisc add dev {device} root handle 1: htb default 10"]
    return [*root, f"class replace dev {device} parent 1: classid 1:10 htb {limit}"]


def has_bucket(shown: str) -> bool:
    """Return whether the output of ``tc qdisc show dev`` contains such a bucket."""
    return any(line.startswith("qdisc htb 1: root") for line in shown.splitlines())


def _queue(device: str, rate: float) -> str:
    limit = round(max(LEAST_QUEUE, rate / 8 * QUEUE_SECONDS))
    return f"qdisc replace dev {device} parent 1:10 handle 10: bfifo limit {limit}"


def delay_down(port: str, link: LinkShape, had: bool) -> list[str]:
    """Return tc commands for packets to a node."""
    bucket = _bucket(port, link.down or UNLIMITED, had)
    return [*bucket, f"qdisc replace dev {port} parent 1:10 handle 10: {_netem(link, link.down)}"]


def delay_up(port: str, link: LinkShape) -> list[str]:
    """Return tc commands for packets from a node. Their rate is limited at the node's own end."""
    return [f"qdisc replace dev {ingress_device(port)} root handle 10: {_netem(link, link.up)}"]


def ingress_device(port: str) -> str:
    """Return the name of the device through which packets from a node are redirected."""
    return f"i{port}"[:15]


def create_ingress_device(port: str) -> list[str]:
    """Return ip commands that create this device."""
    return [f"link add {ingress_device(port)} type ifb", f"link set {ingress_device(port)} up"]


def redirect_ingress(port: str) -> list[str]:
    """Return tc commands that redirect packets from a node through this device."""
    return [
        f"qdisc add dev {port} handle ffff: ingress",
        f"filter add dev {port} parent ffff: protocol all u32 match u32 0 0 "
        f"action mirred egress redirect dev {ingress_device(port)}",
    ]


def _netem(link: LinkShape, rate: float | None) -> str:
    held = SPARE * link.delay + QUEUE_SECONDS
    packets = MOST_PACKETS if rate is None else math.ceil(held * rate / 8 / PACKET)
    limit = min(MOST_PACKETS, max(LEAST_PACKETS, packets))
    loss = f" loss random {link.loss * 100:.6f}%" if link.loss else ""
    return f"netem limit {limit} delay {link.delay * 1e6:.0f}us{loss}"


def _has_bucket(enter: tuple[str, ...], device: str) -> bool:
    return has_bucket(run_command([*enter, "tc", "qdisc", "show", "dev", device]))

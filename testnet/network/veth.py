"""Shapes the virtual cable between a node and the switch: rates by htb, delay and loss by netem.

Delays and losses are at the switch: according to tc-netem(8), TCP would notice a packet that is
lost at its sender, as on no real link. Since a queue can only hold what leaves a device, packets
from a node are redirected through an extra device (an ifb). A kernel without netem uses
``testnet.network.queue``.

netem only delays and loses packets. Those that exceed the rate wait in the token bucket's queue,
which counts bytes. netem's own limit counts packets, and so cannot suit all of their sizes.
"""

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

NETEM_LIMIT = 1 << 24  # packets: never reached, as netem holds only what was sent within the delay
ROOT = "root"
BEHIND_NETEM = "parent 20:1"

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
        ingress: the device there through which packets from the node pass, with netem.
    """

    enter_node: tuple[str, ...]
    device: str
    enter_switch: tuple[str, ...]
    switch_device: str
    ingress: str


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
    ingress = ingress_device(port)
    outside = [
        *link_commands(port, link, link.down, had=False),
        *redirect_ingress(port, ingress),
        _netem(ingress, link),
    ]
    return ShapingCommands(inside, create_ingress_device(ingress), outside)


def shape(wire: VethPair, link: LinkShape, shaping: Shaping) -> None:
    """Shape a cable, whatever its shape was. The queue's delay and loss are set elsewhere.

    Raises:
        BackendError: the system refused.
    """
    if shaping == "none":
        return
    inside = _queues(wire.enter_node, wire.device)
    batch("tc", wire.enter_node, rate_commands(wire.device, link.up, has_bucket(inside)))
    port = wire.switch_device
    outside = _queues(wire.enter_switch, port)
    if shaping != "netem":
        batch("tc", wire.enter_switch, rate_commands(port, link.down, has_bucket(outside)))
        return
    if f" {wire.ingress}: " not in run_command([*wire.enter_switch, "ip", "-o", "link", "show"]):
        batch("ip", wire.enter_switch, create_ingress_device(wire.ingress))
    commands = link_commands(port, link, link.down, has_bucket(outside, BEHIND_NETEM))
    if "qdisc ingress" not in outside:  # a restarted container has a new port, and the same ifb
        commands += redirect_ingress(port, wire.ingress)
    batch("tc", wire.enter_switch, [*commands, _netem(wire.ingress, link)])


def rate_commands(device: str, rate: float | None, had: bool, parent: str = ROOT) -> list[str]:
    """Return tc commands that limit a device to a rate in bit/s; None removes the limit.

    Args:
        had: whether the device has a limit. It is then changed without losing queued packets.
        parent: where the token bucket is attached.
    """
    if rate is None:
        return [f"qdisc del dev {device} {parent}"] if had else []
    burst = round(min(MOST_BURST, max(LEAST_BURST, rate / 8 * BURST_SECONDS)))
    limit = f"rate {rate:.0f} ceil {rate:.0f} burst {burst} cburst {burst} quantum 1514"
    queue = round(max(LEAST_QUEUE, rate / 8 * QUEUE_SECONDS))
    return [
        *([] if had else [f"qdisc add dev {device} {parent} handle 1: htb default 10"]),
        f"class replace dev {device} parent 1: classid 1:10 htb {limit}",
        f"qdisc replace dev {device} parent 1:10 handle 10: bfifo limit {queue}",
    ]


def has_bucket(shown: str, parent: str = ROOT) -> bool:
    """Return whether the output of ``tc qdisc show dev`` contains such a bucket."""
    return any(line.startswith(f"qdisc htb 1: {parent}") for line in shown.splitlines())


def link_commands(device: str, link: LinkShape, rate: float | None, had: bool) -> list[str]:
    """Return tc commands that give the packets leaving a device a delay, a loss and then a rate."""
    return [_netem(device, link), *rate_commands(device, rate, had, BEHIND_NETEM)]


def ingress_device(port: str) -> str:
    """Return the name of the device through which packets from a node are redirected."""
    return f"i{port}"[:15]


def create_ingress_device(ingress: str) -> list[str]:
    """Return ip commands that create this device."""
    return [f"link add {ingress} type ifb", f"link set {ingress} up"]


def redirect_ingress(port: str, ingress: str) -> list[str]:
    """Return tc commands that redirect packets from a node through this device."""
    return [
        f"qdisc add dev {port} handle ffff: ingress",
        f"filter add dev {port} parent ffff: protocol all u32 match u32 0 0 "
        f"action mirred egress redirect dev {ingress}",
    ]


def _netem(device: str, link: LinkShape) -> str:
    loss = f" loss random {link.loss * 100:.6f}%" if link.loss else ""
    netem = f"netem limit {NETEM_LIMIT} delay {link.delay * 1e6:.0f}us{loss}"
    return f"qdisc replace dev {device} root handle 20: {netem}"


def _queues(enter: tuple[str, ...], device: str) -> str:
    return run_command([*enter, "tc", "qdisc", "show", "dev", device])

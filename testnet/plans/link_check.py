"""Compares the links of a plan with what its deadline needs."""

import math

from p2pfl_torrent.cli.commands.topology_command import build_overlay
from p2pfl_torrent.cli.needed_link import NeededLink, estimate_needed_link
from p2pfl_torrent.config import PeerConfig
from testnet.plans.plan import LinkShape, Plan
from testnet.virtual.congestion import PAYLOAD

LOSS_COST = 5  # a lost packet takes the time of about so many, since its stream waits for it
MATHIS = math.sqrt(3 / 2)  # packets per round trip that cubic sends, times the root of the loss


def describe_needed_link(plan: Plan, config: PeerConfig, megabytes: float) -> str:
    """Say which link the deadline needs for a model's size, and which devices lack it."""
    neighbours = build_overlay(config, 1).neighbours
    needed = estimate_needed_link(config, neighbours, megabytes)
    if needed is None:
        return "No deadline is set, so rounds wait for every link."
    connections = max(1, min(map(len, neighbours.values())))
    slow = dict.fromkeys(
        peer.device
        for peer in plan.peers
        if _is_slower(peer.link, needed, plan.congestion, connections)
    )
    if not slow:
        return f"{needed} All devices have that."
    return f"{needed} Raise the deadline, or these devices may be left out: {', '.join(slow)}."


def _is_slower(link: LinkShape, needed: NeededLink, congestion: str, connections: int) -> bool:
    """Whether a link lacks the needed rates, given its delay and its lost packets."""
    needed = needed.with_round_trip(2 * link.delay)
    usable = (1 - link.loss) ** LOSS_COST
    most = math.inf
    if congestion in ("cubic", "reno") and link.loss and link.delay:
        most = connections * MATHIS * PAYLOAD / (2 * link.delay * math.sqrt(link.loss))
    down = min(most, usable * (link.down or math.inf) / 8)
    up = min(most, usable * (link.up or math.inf) / 8)
    return down < needed.down or up < needed.up

"""Compares the links of a plan with what its deadline needs."""

from __future__ import annotations

import math

from p2pfl_torrent.cli.commands.topology_command import build_overlay
from p2pfl_torrent.cli.needed_link import NeededLink, estimate_needed_link
from p2pfl_torrent.config import PeerConfig
from testnet.plans.plan import LinkShape, Plan


def describe_needed_link(plan: Plan, config: PeerConfig, megabytes: float) -> str:
    """Say which link the deadline needs for a model's size, and which devices lack it."""
    needed = estimate_needed_link(config, build_overlay(config, 1).neighbours, megabytes)
    if needed is None:
        return "No deadline is set, so rounds wait for every link."
    slow = dict.fromkeys(peer.device for peer in plan.peers if _is_slower(peer.link, needed))
    if not slow:
        return f"{needed} All devices have that."
    return (
        f"{needed} Raise bittorrent.timeout, or these devices may be left out: {', '.join(slow)}."
    )


def _is_slower(link: LinkShape, needed: NeededLink) -> bool:
    return (link.down or math.inf) < 8 * needed.down or (link.up or math.inf) < 8 * needed.up

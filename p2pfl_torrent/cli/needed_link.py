"""Estimates the slowest link with which a site takes part in rounds that have a deadline.

Used by the commands ``topology`` and ``testnet plan``.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from p2pfl_torrent.cli.exchange_estimate import example_layout, update_bytes, updates_received
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.adaptation.choice import describe_rate
from p2pfl_torrent.core.adaptation.exchange_time import HEADROOM, SENT_COPIES
from p2pfl_torrent.core.adaptation.time_rules import SPREAD_SHARE
from p2pfl_torrent.core.model.depths import MIN_AVERAGE_DEPTH
from p2pfl_torrent.core.routes import MODES
from p2pfl_torrent.wording import duration, size

ROUND_TRIPS = 6  # of a round in which a link is idle: for announcements, requests and slow start
MESSAGE_BYTES = 6000  # for each member in a round: its manifests, requests and announcements


@dataclass(frozen=True, slots=True)
class NeededLink:
    """The least rates of a site, in bytes per second, for a model's bytes and a deadline."""

    model_bytes: float
    timeout: float
    down: float
    up: float

    def with_round_trip(self, seconds: float) -> NeededLink:
        """Return the higher rates that a distant site needs."""
        busy = self.timeout - ROUND_TRIPS * seconds
        factor = self.timeout / busy if busy > 0 else math.inf
        return replace(self, down=factor * self.down, up=factor * self.up)

    def __str__(self) -> str:
        return (
            f"With a model of {size(self.model_bytes)} and a deadline of {duration(self.timeout)}, "
            f"a site needs {_rounded(self.down)} down and {_rounded(self.up)} up to take part."
        )


def estimate_needed_link(
    config: PeerConfig, neighbours: Mapping[int, Sequence[int]], megabytes: float
) -> NeededLink | None:
    """Return the link that a site needs; None without a deadline, since rounds then wait for it.

    With layers, the others send as little as ``MIN_AVERAGE_DEPTH`` for the sake of a slow site.

    Args:
        neighbours: each peer's neighbours in the overlay.
        megabytes: size of the model's weights in float32.
    """
    if config.deadline is None:
        return None
    compression = example_layout(config, megabytes).compression
    update = update_bytes(config, megabytes)
    headroom = HEADROOM
    if compression.is_layered:
        headroom = 1 / SPREAD_SHARE  # the rest of the time lets a site catch up after a slow round
        if compression.asked_depth is None:
            update = compression.layers.shares[MIN_AVERAGE_DEPTH] * megabytes * 1e6
    timeout = config.bittorrent.timeout
    if MODES[config.federate.mode].has_committees:
        # A slow site leads no chunk. It sends its update while the leads collect, and then fetches
        # the averages.
        collecting = config.federate.collect_share * timeout
        others = len(neighbours) - 1
        if config.topology_type() == "groups":
            others = min(others, config.topology.group_size - 1)
        nbytes = update + others * MESSAGE_BYTES / 2
        down = nbytes / (timeout - collecting)
        up = nbytes / collecting
        if not compression.is_layered:
            # The averages delay its next update, so both must fit, as in ``round_seconds``.
            up *= 2
            down = max(down, up)
    else:
        down = updates_received(config, neighbours) * (update + MESSAGE_BYTES) / timeout
        most_neighbours = max(map(len, neighbours.values()), default=0)
        copies = 1.0 if compression.is_layered else min(SENT_COPIES, most_neighbours)
        if not MODES[config.federate.mode].passes_updates_on:
            copies = updates_received(config, neighbours)  # no neighbour passes its update on
        up = (copies * update + (len(neighbours) - 1) * MESSAGE_BYTES / 2) / timeout
    return NeededLink(megabytes * 1e6, timeout, headroom * down, headroom * up)


def _rounded(rate: float) -> str:
    """Return bytes per second in Mbit/s, with the two digits that an estimate deserves."""
    return describe_rate(float(f"{8 * rate:.2g}") / 8)

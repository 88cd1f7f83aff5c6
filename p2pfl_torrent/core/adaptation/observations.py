"""What a peer has observed of its links, its processor and the other members."""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.manifest import Manifest


class Burst(NamedTuple):
    """Pieces that one member has received from this peer without a pause."""

    size: int
    seconds: float
    ended: float


class SpreadSeconds(NamedTuple):
    """The seconds in which an exact update would reach one neighbour, half of them, and all.

    If an update was still on its way, ``half`` and ``all`` are lower bounds, and ``first`` may be
    infinite.
    """

    first: float
    half: float
    all: float


@dataclass(slots=True)
class Observations:
    """What one peer has observed in its recent rounds. Rates are in bytes per second.

    Attributes:
        uplinks: the rates that count in this round, of the members that have reported one.
        bursts: since the uplink was last estimated, by receiver; empty if it has timed none.
        uplink: that estimate; 0 if there is none.
        lowered_in: the last round in which this peer has lowered its reported uplink.
        exchange_seconds: of the last round, from its latest update to its last average.
        recent_downlinks: at which the averages or updates of recent rounds arrived, the latest
            last; 0 where they came too soon to tell.
        downlink: which of those this peer reports.
        downlinks: what members have reported last; 0 for a link that is fast enough.
        coding_seconds: how long it took to make the last update with layers; 0 before the first.
        counted_depths: with which the chunks of this peer's last update have counted.
        quick_round: the last round that was exact, and so quick that layers would not have paid.
        was_exact_slow: whether exact averages have taken too long since the last quick round.
        own_spread: in the mode ``swarm``, of this peer's recent updates, the latest last.
        others_spread: there, the seconds in which each member's exact update would arrive here.
        probed_spread: there, the seconds of an exact round by the members' first probes.
    """

    uplinks: Mapping[PeerId, int] = field(default_factory=dict)
    bursts: dict[PeerId, list[Burst]] = field(default_factory=dict)
    uplink: int = 0
    lowered_in: float = -math.inf
    exchange_seconds: float = 0.0
    recent_downlinks: list[int] = field(default_factory=list)
    downlink: int = 0
    downlinks: dict[PeerId, int] = field(default_factory=dict)
    coding_seconds: float = 0.0
    counted_depths: Collection[int] = ()
    quick_round: int | None = None
    was_exact_slow: bool = False
    own_spread: list[SpreadSeconds] = field(default_factory=list)
    others_spread: dict[PeerId, float] = field(default_factory=dict)
    probed_spread: float = math.inf


@dataclass(slots=True)
class Arrival:
    """When one chunk of one update has reached its lead. Times that are yet to come are infinite.

    Attributes:
        offered: the depths of its files, the least first.
        last_layer: the depth of its last layer; exact if it has no layers.
        began: when the lead began to fetch it.
        first: when its first file was here.
        ended: when all its layers were here.
        depth: of the deepest file that is here.
    """

    manifest: Manifest
    offered: Sequence[int]
    last_layer: int
    began: float
    first: float = math.inf
    ended: float = math.inf
    depth: int = 0

    @property
    def has_ended(self) -> bool:
        """Whether all its layers are here."""
        return self.ended < math.inf


class ChunkArrivals(NamedTuple):
    """What a lead has observed so far of one chunk in the current round.

    Attributes:
        all: of the updates that it waits for.
        others: the same without its own update.
        training_seconds: from the beginning of the round until the latest of them was published.
        downlink: the slowest that counts, also of members whose updates are missing.
    """

    layout: Layout
    all: Sequence[Arrival]
    others: Sequence[Arrival]
    training_seconds: float
    is_last_round: bool
    downlink: float = math.inf

"""A peer's snapshots, events and round reports, for user interfaces and logs.

They import these classes from here, so that they do not depend on other parts of the core.
"""

from p2pfl_torrent.core.peer_statistics import (
    Ban,
    NeighbourStatistics,
    PeerStatistics,
    UpdateProgress,
)
from p2pfl_torrent.core.round_report import OwnerReport, RoundReport
from p2pfl_torrent.core.user_events import (
    AverageRejected,
    BlockRefused,
    ChunkReceived,
    DeadlineSet,
    EdgeChanged,
    ImportanceSwitched,
    Joined,
    Left,
    ManifestSeen,
    MemberChanged,
    PeerDiscovered,
    PeerDropped,
    PeerEvent,
    ReachabilityChanged,
    RoundClosed,
    RoundFinished,
    RoundStarted,
    StateProgress,
    StorageChanged,
    TrainingProgress,
    UpdateRefused,
    WaitingForMembers,
    WarningIssued,
)

__all__ = [
    "Ban",
    "BlockRefused",
    "ChunkReceived",
    "DeadlineSet",
    "EdgeChanged",
    "ImportanceSwitched",
    "Joined",
    "Left",
    "ManifestSeen",
    "MemberChanged",
    "NeighbourStatistics",
    "OwnerReport",
    "PeerDiscovered",
    "PeerDropped",
    "PeerEvent",
    "PeerStatistics",
    "ReachabilityChanged",
    "RoundClosed",
    "RoundFinished",
    "RoundReport",
    "RoundStarted",
    "StateProgress",
    "StorageChanged",
    "TrainingProgress",
    "UpdateProgress",
    "UpdateRefused",
    "AverageRejected",
    "WaitingForMembers",
    "WarningIssued",
]

"""The phases of a peer, and the events that lead from one to the next.

``Lifecycle`` alone applies this table. The phase shows the user what a peer is doing. An event that
a phase does not list leaves the phase as it is, so a cancelled call can be repeated.
"""

from enum import Enum, auto
from typing import Literal

PeerPhase = Literal["joining", "training", "exchanging", "aggregating", "seeding", "stopped"]


class PhaseEvent(Enum):
    """What ends a phase."""

    ROUND_BEGINS = auto()  # its start weights are stored: averaged here, or taken from others
    WAIT_BEGINS = auto()  # the user calls ``exchange``, but too few members are left
    WAIT_ENDS = auto()  # members have returned, or the time for that is over
    EXCHANGE_BEGINS = auto()  # this peer publishes its update, or announces that it has none
    EXCHANGE_ENDS = auto()  # the round is closed or missed
    TRAINING_ENDS = auto()  # the last round is over, or the user has left the loop
    PEER_STOPS = auto()


TRANSITIONS: dict[tuple[PeerPhase, PhaseEvent], PeerPhase] = {
    ("joining", PhaseEvent.ROUND_BEGINS): "training",
    ("joining", PhaseEvent.WAIT_ENDS): "training",
    ("training", PhaseEvent.WAIT_BEGINS): "joining",
    ("training", PhaseEvent.EXCHANGE_BEGINS): "exchanging",
    ("exchanging", PhaseEvent.EXCHANGE_ENDS): "aggregating",
    ("aggregating", PhaseEvent.ROUND_BEGINS): "training",
    ("joining", PhaseEvent.TRAINING_ENDS): "seeding",
    ("training", PhaseEvent.TRAINING_ENDS): "seeding",
    ("exchanging", PhaseEvent.TRAINING_ENDS): "seeding",
    ("aggregating", PhaseEvent.TRAINING_ENDS): "seeding",
    ("joining", PhaseEvent.PEER_STOPS): "stopped",
    ("training", PhaseEvent.PEER_STOPS): "stopped",
    ("exchanging", PhaseEvent.PEER_STOPS): "stopped",
    ("aggregating", PhaseEvent.PEER_STOPS): "stopped",
    ("seeding", PhaseEvent.PEER_STOPS): "stopped",
}

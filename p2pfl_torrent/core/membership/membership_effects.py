"""Effects of the membership state machine, which its caller carries out."""

from dataclasses import dataclass

from p2pfl_torrent.core.membership.activity import Activity
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import MemberChanged


@dataclass(frozen=True, slots=True)
class Member:
    """A live member in the roster.

    Attributes:
        joined_round: the first round in which the other members wait for it.
    """

    peer: PeerId
    addrs: tuple[str, ...]
    joined_round: int


@dataclass(frozen=True, slots=True)
class GossipStatements:
    """Publish a batch of statements to the swarm by gossip."""

    data: bytes


@dataclass(frozen=True, slots=True)
class ProbeMember:
    """Ask a peer on a new stream whether it is alive, and report the result to ``probe_finished``.

    Attributes:
        timeout: seconds after which the probe has failed.
        news: the suspicions against the peer, sent along so that it can refute them at once.
    """

    peer: PeerId
    addrs: tuple[str, ...]
    timeout: float
    news: bytes


@dataclass(frozen=True, slots=True)
class SyncWith:
    """Synchronise member tables with a peer, sending it the statements in ``news`` first.

    Attributes:
        timeout: seconds after which to give up.
    """

    peer: PeerId
    addrs: tuple[str, ...]
    timeout: float
    news: bytes = b""


@dataclass(frozen=True, slots=True)
class RosterChanged:
    """The live members, their order or their addresses changed: compute the overlay again."""


@dataclass(frozen=True, slots=True)
class ActivityChanged:
    """A member announces another activity, or none any more: pass this to the exchange machine."""

    member: PeerId
    activity: Activity | None


@dataclass(frozen=True, slots=True)
class DownlinkChanged:
    """A member announces another downlink: pass this to the exchange machine.

    Attributes:
        rate: in bytes per second; 0 if the link is fast enough for exact updates.
    """

    member: PeerId
    rate: int


@dataclass(frozen=True, slots=True)
class ReportMemberChange:
    """Report a change of a member's status to the user."""

    event: MemberChanged


@dataclass(frozen=True, slots=True)
class DuplicateIdentity:
    """Another running process uses this peer's key.

    Attributes:
        addrs: the addresses of that process.
    """

    addrs: tuple[str, ...]


MembershipEffect = (
    GossipStatements
    | ProbeMember
    | SyncWith
    | RosterChanged
    | ActivityChanged
    | DownlinkChanged
    | ReportMemberChange
    | DuplicateIdentity
)

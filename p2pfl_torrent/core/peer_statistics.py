"""A snapshot of a peer's state, for views and metrics."""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields

from p2pfl_torrent.core.peers import PeerId

MAX_BANS = 16  # in a snapshot; non-members can cause thousands


@dataclass(frozen=True, slots=True)
class UpdateProgress:
    """How much of one update has been received.

    Attributes:
        owner: the peer that trained it.
        round: the round in which it was trained.
        chunks: one character per chunk: "#" complete, "+" partial, "." missing, "-" not wanted.
        available: for each chunk, the number of neighbours that have announced it.
        bytes_verified: payload bytes received.
        bytes_total: payload bytes of the whole update.
        ranks: for each chunk, its importance within this update, 0 for the least; may be
            empty.
    """

    owner: PeerId
    round: int
    chunks: str
    available: tuple[int, ...]
    bytes_verified: int
    bytes_total: int
    ranks: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class NeighbourStatistics:
    """The connection to one neighbour.

    Attributes:
        peer: the neighbour.
        connected: whether a chunk stream is open, in either direction.
        alive: whether it counts as a live member.
        round: the round that it last announced.
        rate_down, rate_up: bytes per second over the last two seconds.
        bytes_down, bytes_up: payload so far.
        requests_open: blocks requested from it that have not arrived.
        uploads_queued: blocks that it requested and has not received.
        round_trip: smoothed, in seconds; None until it has been measured.
        connections: how many carry weights to and from it now.
        most_connections: the highest such number so far.
    """

    peer: PeerId
    connected: bool
    alive: bool
    round: int
    rate_down: float
    rate_up: float
    bytes_down: int
    bytes_up: int
    requests_open: int
    uploads_queued: int
    round_trip: float | None
    connections: int = 1
    most_connections: int = 1


@dataclass(frozen=True, slots=True)
class Ban:
    """A peer that is banned for breaking the protocol.

    Attributes:
        peer: the banned peer.
        seconds_left: until the ban ends.
        penalty: weighted sum of its violations, which decreases over time; 1 for a single
            violation.
    """

    peer: PeerId
    seconds_left: float
    penalty: float


@dataclass(frozen=True, slots=True)
class BytesByPurpose:
    """All bytes that a peer's connections have carried in one direction, by their purpose.

    Attributes:
        total: everything that passed its TCP sockets, without the headers of TCP and IP. The
            other fields are its parts.
        weights: blocks of updates and averages, and downloads of whole models with their requests.
        announcements: manifests, announcements, requests and pings on chunk streams.
        membership: admission, lists of members, and checks that a member is alive.
        record: the signed record of the run.
        gossip: manifests, announcements and statements about members that travel by gossip.
        other: the rest, such as encryption, handshakes, probes of the uplink, the messages of
            sums, and data relayed for other members.
    """

    total: int = 0
    weights: int = 0
    announcements: int = 0
    membership: int = 0
    record: int = 0
    gossip: int = 0
    other: int = 0

    def __add__(self, addend: BytesByPurpose) -> BytesByPurpose:
        names = (each.name for each in fields(self))
        return BytesByPurpose(*(getattr(self, name) + getattr(addend, name) for name in names))


@dataclass(frozen=True, slots=True)
class SiteRow:
    """What a peer knows of one site.

    Attributes:
        peer: the site's id.
        name: its name in ``swarm.sites``, or the one that it has given itself; else empty.
        state: before its rounds "missing", "agreeing", "preparing", "joining" or "downloading". In
            a round "training", "waiting", "exchanging" or "excused". Afterwards "serving",
            "finished", "left" or "revoked". After a fault "silent", "stopped", "failed", "stuck" or
            "full"; "replaced" if a new key claims to be the same site. Empty if it is unknown.
        since: when the peer saw that state begin, in seconds since 1970; None if it did not.
        is_awaited: whether the site holds up the peer's round, or the start of the run.
        usual_seconds: the longest of its recent trainings; 0 if it is unknown.
        counted: the number of rounds in which its update has counted.
        rounds: the number of rounds for which the peer knows whether it has.
        scores: the latest that it has shown by ``show=``. The peer's own row also has those of
            ``evaluate``.
        replaced_by: the peer that makes that claim, which is only a guess; else empty.
    """

    peer: PeerId
    name: str = ""
    state: str = ""
    since: float | None = None
    is_awaited: bool = False
    usual_seconds: int = 0
    counted: int = 0
    rounds: int = 0
    scores: Mapping[str, float] = field(default_factory=dict, hash=False)
    replaced_by: str = ""


@dataclass(frozen=True, slots=True)
class SiteTable:
    """All sites of a swarm, as one peer sees them.

    Attributes:
        name: the swarm's ``swarm.name``.
        peer: that peer's id.
        time: when the table was made, in seconds since 1970.
        round: the round that it is about; 0 before the first.
        seconds_left: an estimate of the remaining work, without waits for absent sites; None before
            the peer has finished a round, and after the last.
        rows: one for each site that is expected or has been a member, the peer's own first.
    """

    name: str = ""
    peer: str = ""
    time: float = 0.0
    round: int = 0
    seconds_left: float | None = None
    rows: tuple[SiteRow, ...] = ()


@dataclass(frozen=True, slots=True)
class PeerStatistics:
    """An immutable snapshot of a peer, cheap to take at any time.

    Attributes:
        peer: this peer's id.
        swarm: the swarm's id in hex.
        round: the current round; total_rounds + 1 when all are done.
        total_rounds: number of rounds in the run; 2**31 if it has no last round.
        phase: "joining", "training", "exchanging", "aggregating", "seeding" or "stopped".
        deadline_in: seconds until the round's current deadline; None if none is set.
        members: live members, this peer included.
        dead: members that were declared dead.
        topology: the overlay's type.
        neighbours: those with an open connection.
        progress: updates of the current round and late ones, in canonical order of the owners.
        completeness: verified bytes over announced bytes of the others' updates, 0-1.
        bytes_down, bytes_up: payload so far, over all connections.
        bytes_duplicate: payload that had already been received, or was no longer needed.
        bytes_control_down, bytes_control_up: all other bytes on chunk streams.
        requests_sent: blocks requested.
        blocks_refused: blocks that did not match their owner's hash.
        banned: peers banned for breaking the protocol, the worst first; at most 16.
        bytes_relayed_down, bytes_relayed_up: all bytes so far that went through relays, with their
            encryption and control messages.
        unreachable: members that this peer cannot dial, and that cannot dial it, for lack of a
            relay.
        mode: the swarm's ``federate.mode``; empty in logs of older versions.
        waiting_for: members whose updates the round needs, and that have not published them.
        bytes_verified, bytes_announced: the two parts of ``completeness``. In the mode ``reduce``
            they count the round's averages, before compression.
        bytes_collected, bytes_to_collect: in the mode ``reduce``, what this peer has received of
            this round's updates to average or check them, and what it has and still wants.
        traffic_down, traffic_up: all bytes so far, by purpose; zeros in logs of older versions.
        sites: the table of all sites. It has no rows if nothing is exchanged, and in older logs.
    """

    peer: PeerId
    swarm: str
    round: int
    total_rounds: int
    phase: str
    deadline_in: float | None
    members: tuple[PeerId, ...]
    dead: tuple[PeerId, ...]
    topology: str
    neighbours: tuple[NeighbourStatistics, ...]
    progress: tuple[UpdateProgress, ...]
    completeness: float
    bytes_down: int
    bytes_up: int
    bytes_duplicate: int
    bytes_control_down: int
    bytes_control_up: int
    requests_sent: int
    blocks_refused: int
    banned: tuple[Ban, ...] = ()
    bytes_relayed_down: int = 0
    bytes_relayed_up: int = 0
    unreachable: tuple[PeerId, ...] = ()
    mode: str = ""
    waiting_for: tuple[PeerId, ...] = ()
    bytes_verified: int = 0
    bytes_announced: int = 0
    bytes_collected: int = 0
    bytes_to_collect: int = 0
    traffic_down: BytesByPurpose = BytesByPurpose()
    traffic_up: BytesByPurpose = BytesByPurpose()
    sites: SiteTable = SiteTable()

    @property
    def exchange_share(self) -> float:
        """How far the round's downloads are, 0-1: ``completeness``, with collecting as one half.

        A peer collects about as many bytes of updates as it fetches of averages.
        """
        if not self.bytes_to_collect or self.completeness == 1:
            return self.completeness
        others = max(1, len(self.members) - 1)
        published = max(1, others - len(self.waiting_for)) / others
        return (published * self.bytes_collected / self.bytes_to_collect + self.completeness) / 2

    @property
    def is_collecting(self) -> bool:
        """Whether this peer still downloads updates that it averages, and has few averages."""
        return self.bytes_collected < self.bytes_to_collect and self.completeness < 0.5

    @property
    def is_waiting(self) -> bool:
        """Whether some members have not published their updates, and no other chunk is missing."""
        is_missing = any("." in each.chunks or "+" in each.chunks for each in self.progress)
        has_averages = self.mode == "reduce" and self.bytes_verified > 0
        return bool(self.waiting_for) and not is_missing and not has_averages

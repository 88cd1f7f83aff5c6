"""What a peer reports to its user: round reports, statistics and events.

The logs, the metrics and all views of a run are made from these alone.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from p2pfl_torrent.core.peers import PeerId

MAX_BANS = 16  # in a snapshot; non-members can cause thousands
MERGED = ("complete", "partial", "late", "dead")  # statuses of updates that were averaged
SOLO = "solo"  # ``closed_by`` of a round with too few members
TAKEN = "late"  # and of one whose result was downloaded from other members
UNDERWAY = "underway"  # ``closed_by`` of a round that is exchanged while the next one is trained


@dataclass(frozen=True, slots=True)
class OwnerReport:
    """What happened to one owner's update in one round.

    Attributes:
        owner: the peer that trained the update.
        trained_round: the round in which it was trained; lower than the report's round if it was
            late.
        num_samples: its weight before any discount.
        weight: its weight in the average: num_samples times the staleness discount.
        chunks: number of its chunks that were received in time and merged.
        filled: number of missing chunks that were replaced by the owner's last received one.
        total: number of chunks in an update.
        status: "complete", "partial", "late" (merged in this round, but trained in an earlier one),
            "missing" (not received, though its owner is live), "dead" (its owner died first),
            "dropped" (older than max_staleness), "refused" (its values could not be averaged),
            "another base" (a change of weights that this peer does not have), "absent" (its owner
            did not take part in the round: it was disconnected, stopped without leaving, returned
            too late, or had no data) or "left" (its owner left, and no other member has replaced
            it).
        critical: share of its critical chunks that had arrived when the round closed, 0-1. These
            are the chunks that its owner ranked highest; ``bittorrent.critical_share`` sets how
            many.
    """

    owner: PeerId
    trained_round: int
    num_samples: int
    weight: float
    chunks: int
    filled: int
    total: int
    status: str
    critical: float

    @property
    def merged(self) -> bool:
        """Whether at least a part of the update went into the average."""
        return self.status in MERGED

    @property
    def completeness(self) -> float:
        """Share of its chunks that were received in time and merged, 0-1."""
        return self.chunks / self.total if self.total else 0.0


@dataclass(frozen=True, slots=True)
class PrivacyLoss:
    """How much all updates that this peer has shared so far can reveal: differential privacy.

    Attributes:
        epsilon: bounds how well others can distinguish this site's updates from updates that change
            nothing. This is the usual figure of federated learning.
        record_epsilon: the same for any two data sets of this site, for example with and without
            one person's records. It is larger, because their updates may point in opposite
            directions.
        delta: for which both hold; ``privacy.delta``.
        updates: how many are counted, those from before a restart included.
    """

    epsilon: float
    record_epsilon: float
    delta: float
    updates: int


@dataclass(frozen=True, slots=True)
class RoundReport:
    """The result of one call of ``exchange``.

    Attributes:
        round: the round that was closed.
        next_round: the round that starts from the current model; more than round + 1 after catching
            up.
        closed_by: "complete", "settled" (no neighbour has a chunk that is missing), "deadline" (the
            deadline passed, or no missing chunk could arrive before it), "alone" (all other members
            left during the round), "late" (this peer missed the round and caught up), "solo" (too
            few members, so nothing was merged) or "underway" (with ``federate.overlap``: the update
            was published, and the next call reports the round).
        members: number of live members when the round closed, this peer included.
        owners: one entry for each known update, this peer's included, and one of weight 0 for each
            member whose update was not received; in canonical order of the owners.
        completeness: verified bytes over announced bytes of the others' updates, 0-1; 0 if none of
            them was merged.
        bytes_payload: verified block bytes received for this round.
        bytes_duplicate: block bytes received more than once.
        bytes_uploaded: block bytes sent during this round.
        seconds: from the call of ``exchange`` to the aggregate.
        exchange_seconds: the part of ``seconds`` until the round closed.
        aggregate_seconds: the part of ``seconds`` spent on averaging.
        model_hash: hex model_hash of the aggregate; it covers the exchanged tensors.
        importance_method: the method that ranked this peer's update. Empty if none did: in a solo
            or late round, or if the update is from before a restart.
        agreement: share of the others' updates of this round that were trained from the same
            weights as this peer's; None if there were none.
        extended: whether the deadline was extended to reach min_completion_ratio.
        below_min_completion: whether min_completion_ratio was not reached in the end.
        viable: whether the critical chunks of a quorum of members, this peer included, had arrived
            when the round closed. Such a round is not extended.
        doubtful: whether fewer updates could be compared than the aggregator's guarantee needs (for
            Krum, twice ``federate.byzantine`` plus three).
        untouched: number of chunks into which no update was merged, because none was received, all
            were refused, or a robust aggregator had too few. They keep their values from the start
            of the round or, if every peer has a model of its own, those that this peer trained.
        late: whether this peer's update missed the round. It is merged in a later round with less
            weight, or reported there as dropped.
        attested: after catching up, whether a quorum confirmed the downloaded state; None
            otherwise.
        loss_before, accuracy_before, loss_after, accuracy_after: results of ``evaluate``, if given,
            before and after merging.
        metrics: the values that the caller passed to ``exchange``.
        expected: number of members whose updates the round should have had: all that have not left,
            and at least ``federate.client_num`` less the revoked ones. 0 if it is unknown: in a
            solo or late round, or if a peer merges only its neighbours' updates.
        never_joined: how many of the expected members never joined, so that ``owners`` cannot list
            them.
        privacy: the privacy loss so far; None without ``privacy.noise_multiplier``.
        unconfirmed: in the mode ``reduce``, the number of chunks whose average no second member
            has checked.
        unsummed: with secure sums, the members that were missing from the sum of any chunk, as far
            as this peer has seen. Comparing rounds with and without a member can reveal its
            update. A peer also names itself if it received no list of owners for some chunk.
        values_cut: with secure sums, how many of this peer's changes were cut to
            ``federate.secure_range``.
        rounded_to_zero: with secure sums, whether most of this peer's changes were rounded to 0,
            because ``federate.secure_range`` is too large for them.
        group: the number of this peer's group, if the swarm has groups; None otherwise. ``owners``
            and ``expected`` are then about that group alone.
        shared_metrics: the members' means of ``federate.shared_metrics``, weighted like the model.
            A metric that no member has passed is missing.
        best_round: the round that ended with the best ``federate.best_metric`` so far, 0 for the
            start weights; None if none was scored. A round's model is scored in the next round.
    """

    round: int
    next_round: int
    closed_by: str
    members: int
    owners: tuple[OwnerReport, ...]
    completeness: float
    bytes_payload: int
    bytes_duplicate: int
    bytes_uploaded: int
    seconds: float
    exchange_seconds: float
    aggregate_seconds: float
    model_hash: str
    agreement: float | None = None
    extended: bool = False
    below_min_completion: bool = False
    viable: bool = False
    doubtful: bool = False
    importance_method: str = ""
    untouched: int = 0
    late: bool = False
    attested: bool | None = None
    loss_before: float | None = None
    accuracy_before: float | None = None
    loss_after: float | None = None
    accuracy_after: float | None = None
    metrics: Mapping[str, float] = field(default_factory=dict)
    expected: int = 0
    never_joined: int = 0
    privacy: PrivacyLoss | None = None
    unconfirmed: int = 0
    unsummed: tuple[PeerId, ...] = ()
    values_cut: int = 0
    rounded_to_zero: bool = False
    group: int | None = None
    shared_metrics: Mapping[str, float] = field(default_factory=dict)
    best_round: int | None = None

    @property
    def counted(self) -> tuple[PeerId, ...]:
        """Members whose updates of this round were merged, at least in part; this peer included."""
        return tuple(own.owner for own in self._of_this_round() if own.merged)

    @property
    def lacking(self) -> tuple[PeerId, ...]:
        """Members whose updates of this round were not merged, as far as ``owners`` lists them."""
        return tuple(own.owner for own in self._of_this_round() if not own.merged)

    def _of_this_round(self) -> list[OwnerReport]:
        return [own for own in self.owners if own.trained_round == self.round]

    @property
    def alone(self) -> bool:
        """Whether no update of another member was merged in this round."""
        return self.solo or (bool(self.owners) and not self.completeness)

    @property
    def solo(self) -> bool:
        """Whether there were too few members, so that nothing was merged."""
        return self.closed_by == SOLO

    @property
    def underway(self) -> bool:
        """Whether the round is still being exchanged, so that its result is unknown."""
        return self.closed_by == UNDERWAY


def report_without_merging(
    *,
    round: int,
    next_round: int,
    closed_by: str,
    members: int,
    seconds: float,
    model_hash: str,
    metrics: Mapping[str, float],
    exchange_seconds: float = 0.0,
    aggregate_seconds: float = 0.0,
    late: bool = False,
    attested: bool | None = None,
) -> RoundReport:
    """Create the report of a call that merged nothing: for a solo, missed or unfinished round."""
    return RoundReport(
        round=round,
        next_round=next_round,
        closed_by=closed_by,
        members=members,
        owners=(),
        completeness=0.0,
        bytes_payload=0,
        bytes_duplicate=0,
        bytes_uploaded=0,
        seconds=seconds,
        exchange_seconds=exchange_seconds,
        aggregate_seconds=aggregate_seconds,
        model_hash=model_hash,
        late=late,
        attested=attested,
        metrics=dict(metrics),
    )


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
class PeerStatistics:
    """An immutable snapshot of a peer, cheap to take at any time.

    Attributes:
        peer: this peer's id.
        swarm: the swarm's id in hex.
        round: the current round; total_rounds + 1 when all are done.
        total_rounds: number of rounds in the run.
        phase: "joining", "training", "exchanging", "aggregating", "seeding" or "stopped".
        deadline_in: seconds until the round's current deadline; None if none is set.
        members: live members, this peer included.
        dead: members that were declared dead.
        topology: the overlay's type.
        neighbours: those with an open connection.
        progress: updates of the current round and late ones, in canonical order of the owners.
        completeness: verified bytes over announced bytes of the others' updates, 0-1.
        bytes_down, bytes_up: payload so far, over all connections.
        bytes_duplicate: payload that had already been received.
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

    @property
    def is_waiting(self) -> bool:
        """Whether some members have not published their updates, and no other chunk is missing."""
        is_missing = any("." in each.chunks or "+" in each.chunks for each in self.progress)
        has_averages = self.mode == "reduce" and self.bytes_verified > 0
        return bool(self.waiting_for) and not is_missing and not has_averages


@dataclass(frozen=True, slots=True)
class Joined:
    """This peer has joined the swarm.

    Attributes:
        swarm: the swarm's id in hex.
        peer: this peer's id.
        round: the swarm's round at that time; 0 before the first.
        members: number of members known at that time, this peer included.
        mode: the swarm's ``federate.mode``; empty in logs of older versions.
        settings: this peer's settings for training and exchange that differ from the defaults.
    """

    swarm: str
    peer: PeerId
    round: int
    members: int
    mode: str = ""
    settings: Mapping[str, str] = field(default_factory=dict, hash=False)


@dataclass(frozen=True, slots=True)
class WaitingForMembers:
    """This peer does not train or exchange yet, because there are too few members.

    Attributes:
        members: members present, this peer included.
        wanted: members for which it waits.
        in_seconds: until it stops waiting for more.
        advice: what to do if the others may have finished the run without this peer; else empty.
    """

    members: int
    wanted: int
    in_seconds: float
    advice: str = ""


@dataclass(frozen=True, slots=True)
class MemberChanged:
    """The status of a member changed, as this peer sees it.

    Attributes:
        member: the member.
        change: "joined", "suspected", "dead", "left" or "returned".
        witnesses: if it is suspected or dead, the members that could not reach it.
        is_revoked: whether it counts as dead because its invitation was revoked or has ended.
    """

    member: PeerId
    change: str
    witnesses: tuple[PeerId, ...] = ()
    is_revoked: bool = False


@dataclass(frozen=True, slots=True)
class EdgeChanged:
    """A connection to a neighbour was opened or closed, or cannot be opened.

    Attributes:
        neighbour: the peer at the other end.
        change: "open", "closed", or "unreachable" for a member that cannot be dialled and has not
            been reached through a relay for several seconds.
        reason: why the connection was refused or the member is unreachable, "" otherwise.
        seconds: from the first dial until it was open; None if it was closed.
        via: the address of the relay that carries an open connection; "" if it is direct.
    """

    neighbour: PeerId
    change: str
    reason: str = ""
    seconds: float | None = None
    via: str = ""


@dataclass(frozen=True, slots=True)
class PeerDiscovered:
    """Another peer announces this swarm's name on the local network; only with ``network.lan``.

    Attributes:
        peer: its PeerId. It is not a member yet, and anybody can announce any PeerId.
        address: the first address that it announces.
    """

    peer: PeerId
    address: str


@dataclass(frozen=True, slots=True)
class ReachabilityChanged:
    """This peer has found out how others reach it. Not reported within one local network.

    Attributes:
        status: "open" (it can be dialled), "hidden" (it cannot), or "unknown" (no bootstrap node
            could test it).
        address: where an open peer was reached; "" otherwise.
        relays: the addresses of the relays through which others can reach it.
    """

    status: str
    address: str = ""
    relays: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class StateProgress:
    """This peer is downloading the weights from which it starts; reported every few seconds.

    Attributes:
        done: bytes received, of ``total``.
        total: bytes of the weights.
        members: the members that send them.
        seconds: since the first request.
    """

    done: int
    total: int
    members: tuple[PeerId, ...]
    seconds: float


@dataclass(frozen=True, slots=True)
class RoundStarted:
    """Training of a round may begin.

    Attributes:
        round: its number, from 1. After the last round, one more event has the next number.
        model_hash: hex hash of the weights from which it starts.
        members: number of live members, this peer included.
    """

    round: int
    model_hash: str
    members: int


@dataclass(frozen=True, slots=True)
class TrainingProgress:
    """Progress that the user's training loop reported through ``Peer.progress``.

    Attributes:
        round: the round that is being trained.
        done: steps done, of ``total``.
        total: steps of this round's training.
        loss: of the last step; None if it was not given.
    """

    round: int
    done: int
    total: int
    loss: float | None = None


@dataclass(frozen=True, slots=True)
class ImportanceSwitched:
    """Adaptive importance scores updates by another method from this round on.

    Attributes:
        round: the first round with this method.
        method: its name, as in ``chunk.importance_method``.
        why: the reason, in one sentence.
    """

    round: int
    method: str
    why: str


@dataclass(frozen=True, slots=True)
class ManifestSeen:
    """The manifest of an owner's update was received.

    Attributes:
        owner: the peer that trained the update.
        round: the round in which it was trained.
        via: the peer that sent the manifest.
        num_samples: the update's weight in the average.
        payload_bytes: size of all its chunks.
    """

    owner: PeerId
    round: int
    via: PeerId
    num_samples: int
    payload_bytes: int


@dataclass(frozen=True, slots=True)
class ChunkReceived:
    """A chunk was received completely and verified.

    Attributes:
        owner: the peer that trained the update.
        round: the round in which the update was trained.
        chunk: its number, from 0.
        size: its bytes on the wire.
        rank: its importance within its update, 0 for the least.
        source: the peer that sent its last block.
    """

    owner: PeerId
    round: int
    chunk: int
    size: int
    rank: int
    source: PeerId


@dataclass(frozen=True, slots=True)
class BlockRefused:
    """A block did not match its owner's hash. It was discarded, and its sender disconnected.

    Attributes:
        sender: the peer that sent it.
        owner: the owner of the update.
        round: the round of the update.
        chunk: the chunk to which it should have belonged.
        block: its number in the chunk, from 0.
    """

    sender: PeerId
    owner: PeerId
    round: int
    chunk: int
    block: int


@dataclass(frozen=True, slots=True)
class UpdateRefused:
    """Some chunks of an update were excluded from a round's average.

    Attributes:
        owner: the owner of the update.
        round: the round that was averaged.
        chunks: the number of excluded chunks.
        reason: why the first one was excluded.
    """

    owner: PeerId
    round: int
    chunks: int
    reason: str


@dataclass(frozen=True, slots=True)
class AverageRejected:
    """In the mode ``reduce``, a member signed averages that other members have outvoted.

    Attributes:
        member: the member that signed them.
        round: the round of the averages.
        chunks: the number of chunks.
        reason: what was wrong with them.
        used: whether they went into the model nevertheless, as a delegate's wrong copies do.
    """

    member: PeerId
    round: int
    chunks: int
    reason: str
    used: bool = False


@dataclass(frozen=True, slots=True)
class PeerDropped:
    """A peer broke the protocol or was refused, and is ignored for a while.

    Attributes:
        peer: the peer.
        reason: what it did.
        seconds: how long it is ignored.
    """

    peer: PeerId
    reason: str
    seconds: float


@dataclass(frozen=True, slots=True)
class DeadlineSet:
    """A round's exchange deadline was set or moved.

    Attributes:
        round: the round.
        in_seconds: from now to the deadline.
        why: "quorum", "train_timeout" or "extension".
    """

    round: int
    in_seconds: float
    why: str


@dataclass(frozen=True, slots=True)
class RoundClosed:
    """A round was closed. Its report follows when the updates are averaged.

    Attributes:
        round: the round.
        closed_by: as in the report.
        completeness: verified bytes over announced bytes of the others' updates, 0-1.
    """

    round: int
    closed_by: str
    completeness: float


@dataclass(frozen=True, slots=True)
class RoundFinished:
    """The aggregate of a round was loaded into the model.

    Attributes:
        report: what ``exchange`` returned.
    """

    report: RoundReport


@dataclass(frozen=True, slots=True)
class StorageChanged:
    """The state of the state directory changed.

    Attributes:
        change: "full" (downloads and the end of the round wait until there is space), "usable"
            again, or "damaged" (what was lost is downloaded again).
        detail: a sentence with details, if there are any.
    """

    change: str
    detail: str = ""


@dataclass(frozen=True, slots=True)
class WarningIssued:
    """The result is worse than the user may expect. The program also gets a ``P2PFLWarning``.

    Attributes:
        topic: a few words that name the problem. A peer warns once of each topic.
        message: what happened, what it means, and what to do.
    """

    topic: str
    message: str


@dataclass(frozen=True, slots=True)
class Left:
    """This peer has stopped.

    Attributes:
        reason: "finished", or what went wrong.
    """

    reason: str


PeerEvent = (
    Joined
    | WaitingForMembers
    | MemberChanged
    | EdgeChanged
    | PeerDiscovered
    | ReachabilityChanged
    | StateProgress
    | RoundStarted
    | TrainingProgress
    | ImportanceSwitched
    | ManifestSeen
    | ChunkReceived
    | BlockRefused
    | UpdateRefused
    | AverageRejected
    | PeerDropped
    | DeadlineSet
    | RoundClosed
    | RoundFinished
    | StorageChanged
    | WarningIssued
    | Left
)
"""All events that a peer reports. ``events.jsonl`` has one per line, with its type as ``event``."""

"""The events that a peer reports to its user.

The logs, the metrics and all views of a run are made from events, round reports and statistics.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Literal

from p2pfl_torrent.core.peer_statistics import SiteTable
from p2pfl_torrent.core.peers import PeerId

# Reports that programs pickled with earlier releases name this module.
from p2pfl_torrent.core.round_account import OwnerReport  # noqa: F401
from p2pfl_torrent.core.round_report import ClosedBy, PrivacyLoss, RoundReport  # noqa: F401


@dataclass(frozen=True, slots=True)
class Joined:
    """This peer has joined the swarm.

    Attributes:
        swarm: the swarm's id in hex.
        peer: this peer's id.
        round: the swarm's round at that time; 0 before the first.
        members: number of members known at that time, this peer included.
        mode: the swarm's ``federate.mode``; empty in logs of older versions.
        settings: this peer's settings for training and exchange that differ from the defaults,
            without what ``auto`` has chosen.
        choice: a sentence that says what ``federate.mode: auto`` has chosen; empty without it.
        names: the sites' names by PeerId, as far as they are known by then.
        invited_until: the Unix time at which this peer's invitation ends; 0 if it has none.
    """

    swarm: str
    peer: PeerId
    round: int
    members: int
    mode: str = ""
    settings: Mapping[str, str] = field(default_factory=dict, hash=False)
    choice: str = ""
    names: Mapping[str, str] = field(default_factory=dict, hash=False)
    invited_until: int = 0


@dataclass(frozen=True, slots=True)
class WaitingForMembers:
    """This peer does not train or exchange yet, because there are too few members.

    Attributes:
        members: members present, this peer included.
        wanted: members for which it waits.
        in_seconds: until it stops waiting for more.
        advice: what to do if the others may have finished the run without this peer; else empty.
        missing: the peers in ``swarm.sites`` or ``security.allow`` that are not here.
        refused: the peers that have tried to join and were refused, as ``JoinRefused`` reported.
        downloading: the peers that download the model from this one, before they count as here.
        names: for each PeerId in this event, its site name, or else its end.
    """

    members: int
    wanted: int
    in_seconds: float
    advice: str = ""
    missing: tuple[PeerId, ...] = ()
    refused: tuple[PeerId, ...] = ()
    downloading: tuple[PeerId, ...] = ()
    names: Mapping[str, str] = field(default_factory=dict, compare=False)


@dataclass(frozen=True, slots=True)
class WaitingForWork:
    """This peer waits for members that still train, in a round of more than a minute.

    Attributes:
        round: the round.
        usual_seconds: for each of these members, the longest of its recent trainings; 0 during its
            first one.
        key: the configuration key with which this peer would go on without them.
        in_seconds: until this peer stops waiting, at the latest.
        go_on_file: the path of a file in which to name members to go on without. It is empty until
            they are ten minutes late, and half of the members wait.
        are_needed: whether they are that late, but secure sums cannot do without them.
        advises_min_work: whether ``federate.min_work`` fits the swarm's settings, and is not set at
            this peer.
        names: for each PeerId in this event, its site name, or else its end.
    """

    round: int
    usual_seconds: dict[PeerId, int]
    key: str
    in_seconds: float = 0.0
    go_on_file: str = ""
    are_needed: bool = False
    advises_min_work: bool = False
    names: Mapping[str, str] = field(default_factory=dict, compare=False)


@dataclass(frozen=True, slots=True)
class WaitingForAbsent:
    """This peer waits for members that are away, so that they count in this round.

    Attributes:
        round: the round.
        causes: for each of these members ``silent`` if it does not answer, ``stopped`` after a
            signal, ``failed`` after an error, ``starting`` while it joins again, ``stuck``, or
            ``full`` if it runs but its disk is full.
        in_seconds: until this peer stops waiting.
        go_on_file: the path of a file that ends the wait when it is created; empty if too few
            members would remain.
        end_file: if too few would remain, the path of a file that ends this peer's rounds when it
            is created.
        names: for each PeerId in this event, its site name, or else its end.
    """

    round: int
    causes: dict[PeerId, str]
    in_seconds: float
    go_on_file: str = ""
    end_file: str = ""
    names: Mapping[str, str] = field(default_factory=dict, compare=False)


@dataclass(frozen=True, slots=True)
class WaitingForData:
    """A round or a sum has stood still for a minute, and no other event explains that.

    Attributes:
        round: the round.
        members: those whose part is missing, as far as this peer knows.
        in_seconds: until this peer stops waiting, unless members work or are lost meanwhile.
        key: the configuration key that limits the wait.
        names: for each PeerId in this event, its site name, or else its end.
    """

    round: int
    members: tuple[PeerId, ...]
    in_seconds: float
    key: str
    names: Mapping[str, str] = field(default_factory=dict, compare=False)


@dataclass(frozen=True, slots=True)
class WaitingToLeave:
    """This peer has finished its rounds, and stays for members that may lack its last model.

    Attributes:
        members: those of them that it knows.
        in_seconds: until it leaves, unless they make progress.
        go_on_file: the path of a file that ends the wait when it is created; empty with a deadline.
        names: for each PeerId in this event, its site name, or else its end.
    """

    members: tuple[PeerId, ...]
    in_seconds: float
    go_on_file: str = ""
    names: Mapping[str, str] = field(default_factory=dict, compare=False)


@dataclass(frozen=True, slots=True)
class JoinRefused:
    """Another peer has tried to join through this one, and could not.

    Attributes:
        peer: the other peer.
        reason: why, and who must do what; "here" is this peer.
        name: the peer's site name, or else the end of its PeerId.
    """

    peer: PeerId
    reason: str
    name: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class MemberChanged:
    """The status of a member changed, as this peer sees it.

    Attributes:
        member: the member.
        change: "joined", "suspected", "dead", "left" or "returned".
        witnesses: if it is suspected or dead, the members that could not reach it.
        is_revoked: whether it counts as dead because its invitation was revoked or has ended.
        name: the member's site name, or else the end of its PeerId.
    """

    member: PeerId
    change: str
    witnesses: tuple[PeerId, ...] = ()
    is_revoked: bool = False
    name: str = field(default="", compare=False)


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
        name: the neighbour's site name, or else the end of its PeerId.
    """

    neighbour: PeerId
    change: str
    reason: str = ""
    seconds: float | None = None
    via: str = ""
    name: str = field(default="", compare=False)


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
        reason: if it has lost its relays, the address of each and why it fails; "" otherwise.
    """

    status: str
    address: str = ""
    relays: tuple[str, ...] = ()
    reason: str = ""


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

    It follows the last round's ``RoundFinished``, unless rounds overlap or that report waits for a
    trainer's validation. Its logged time may be earlier, since the round is open by then.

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
        name: the sender's site name, or else the end of its PeerId.
    """

    sender: PeerId
    owner: PeerId
    round: int
    chunk: int
    block: int
    name: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class UpdateRefused:
    """Some chunks of an update were excluded from a round's average.

    Attributes:
        owner: the owner of the update.
        round: the round that was averaged.
        chunks: the number of excluded chunks.
        reason: why the first one was excluded.
        name: the owner's site name, or else the end of its PeerId.
    """

    owner: PeerId
    round: int
    chunks: int
    reason: str
    name: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class AverageRejected:
    """In the mode ``reduce``, a member signed averages that other members have outvoted.

    Attributes:
        member: the member that signed them.
        round: the round of the averages.
        chunks: the number of chunks.
        reason: what was wrong with them.
        used: whether they went into the model nevertheless, as in a swarm of two.
        name: the member's site name, or else the end of its PeerId.
    """

    member: PeerId
    round: int
    chunks: int
    reason: str
    used: bool = False
    name: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class PeerDropped:
    """A peer broke the protocol or was refused, and is ignored for a while.

    Attributes:
        peer: the peer.
        reason: what it did.
        seconds: how long it is ignored.
        name: the peer's site name, or else the end of its PeerId.
    """

    peer: PeerId
    reason: str
    seconds: float
    name: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class DeadlineSet:
    """A round's exchange deadline was set or moved.

    Attributes:
        round: the round.
        in_seconds: from now to the deadline.
        why: "quorum", "train_timeout", "extension", or "resumed" after members have worked. Unless
            ``bittorrent.timeout`` is set, the deadline is put off while they do.
        is_configured: whether the user has set a deadline. If not, the time runs only while the
            round waits for nobody's work or return.
    """

    round: int
    in_seconds: float
    why: str
    is_configured: bool = True


@dataclass(frozen=True, slots=True)
class ChoiceMade:
    """This peer has adapted a round to the links. It reports its choices when the round closes.

    Attributes:
        round: that it was made in.
        subject: ``update`` for the files that it has offered, ``averages`` for those that it has
            averaged as a lead, ``leads`` for its share of that work, or ``uplink`` for the rate
            that it reports to the members.
        choice: what it has chosen, in words that may change.
        reason: why, in such words.
        rule: the function in ``p2pfl_torrent/core/adaptation`` that has decided.
    """

    round: int
    subject: str
    choice: str
    reason: str
    rule: str


@dataclass(frozen=True, slots=True)
class LinksObserved:
    """What the transfers of a round have shown, in the mode ``reduce``.

    Attributes:
        round: that has just closed.
        uplink: the bytes per second at which members received from this peer in the round before;
            0 if unknown.
        downlink: those at which this round's averages arrived; 0 if they came too soon to tell.
        unused_bytes: of updates, which it fetched but did not average.
    """

    round: int
    uplink: int
    downlink: int
    unused_bytes: int


@dataclass(frozen=True, slots=True)
class RoundClosed:
    """A round was closed. Its report follows when the updates are averaged.

    Attributes:
        round: the round.
        closed_by: as in the report.
        completeness: verified bytes over announced bytes of the others' updates, 0-1.
    """

    round: int
    closed_by: ClosedBy
    completeness: float


@dataclass(frozen=True, slots=True)
class RoundFinished:
    """The aggregate of a round was loaded into the model.

    Attributes:
        report: what ``exchange`` returned. A peer that takes the others' final model when it
            leaves reports its last round again, with the hash and the scores of that model.
    """

    report: RoundReport


@dataclass(frozen=True, slots=True)
class ScoresShown:
    """A member has shown its own scores to all, by passing them to ``sum`` as ``show``.

    Attributes:
        member: the member, which may be this peer.
        round: the last round before that sum; 0 for a sum before the rounds.
        scores: the finite ones, by name.
        name: the member's site name, or else the end of its PeerId.
    """

    member: PeerId
    round: int
    scores: Mapping[str, float] = field(hash=False)
    name: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class SitesChanged:
    """Rows in this peer's table of all sites have changed. A state of a few seconds may be skipped.

    Attributes:
        table: with only these rows. The first event after each start has all rows.
    """

    table: SiteTable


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


LossReason = Literal["no round left", "privacy", "outage", "no update", "disk"]


@dataclass(frozen=True, slots=True)
class TrainingGivenUp:
    """Training of this peer has not counted in the swarm's model, and is not sent again.

    Attributes:
        rounds: in which it was trained.
        reason: "no round left" if the run has no further round for this peer's update. "privacy"
            if noise or secure sums forbid sending it again. "outage" if the swarm has gone on for
            over two rounds while this peer was stopped or alone. "no update" if this peer has
            published none that could have it. "disk" if a file was damaged or could not be written.
        share: of the model's chunks, in which it is lacking.
    """

    rounds: tuple[int, ...]
    reason: LossReason
    share: float = 1.0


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
class SlowTraining:
    """Rounds spend much of their time waiting for one member: ``federate.min_work`` would help.

    Attributes:
        member: the slow one, which may be this peer.
        rounds, seconds: since this peer was started.
        waited: the seconds for which that member has trained after half of the members had
            finished.
        name: the member's site name, or else the end of its PeerId.
    """

    member: PeerId
    rounds: int
    seconds: float
    waited: float
    name: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class Participation:
    """This peer is about to leave, and has counted whose updates the run's rounds contain.

    Attributes:
        rounds: of which the run's record lists the updates, those before a restart included.
        counted: for each member, the number of these rounds in which it has counted.
        from_other_model: for a member that began rounds with a model that the swarm has given up,
            the number of those rounds. What it has learned in them may be missing, even if it
            counted.
        cut_off: for a running member whose link carried no update in time, to it or from it, the
            number of those rounds.
        silent: for a member that does not answer, the number of last rounds in which nothing has
            arrived from it. It may be down, or its link may carry nothing.
        advice: what would help these members; "" if there are none.
        unknown: the number of further rounds, whose entries the record lacks, as after a power cut.
        never_joined: the number of expected sites that ``counted`` lacks, since they never joined.
        last_counted: for a member whose later training the final model lacks, the last round in
            which it has counted.
        names: for each PeerId in this event, its site name, or else its end.
    """

    rounds: int
    counted: dict[PeerId, int]
    from_other_model: dict[PeerId, int] = field(default_factory=dict)
    cut_off: dict[PeerId, int] = field(default_factory=dict)
    silent: dict[PeerId, int] = field(default_factory=dict)
    advice: str = ""
    unknown: int = 0
    never_joined: int = 0
    last_counted: dict[PeerId, int] = field(default_factory=dict)
    names: Mapping[str, str] = field(default_factory=dict, compare=False)


@dataclass(frozen=True, slots=True)
class Left:
    """This peer has stopped.

    Attributes:
        reason: "finished", or what went wrong.
        error: the class of the error with which the program has left the block of a ``Peer``; else
            empty. The error's text is not logged, since it may reveal data.
    """

    reason: str
    error: str = field(default="", compare=False)


PeerEvent = (
    Joined
    | WaitingForMembers
    | WaitingForWork
    | WaitingForAbsent
    | WaitingForData
    | WaitingToLeave
    | JoinRefused
    | MemberChanged
    | EdgeChanged
    | PeerDiscovered
    | ReachabilityChanged
    | StateProgress
    | RoundStarted
    | TrainingProgress
    | ImportanceSwitched
    | TrainingGivenUp
    | ManifestSeen
    | ChunkReceived
    | BlockRefused
    | UpdateRefused
    | AverageRejected
    | PeerDropped
    | DeadlineSet
    | ChoiceMade
    | LinksObserved
    | RoundClosed
    | RoundFinished
    | ScoresShown
    | SitesChanged
    | StorageChanged
    | WarningIssued
    | SlowTraining
    | Participation
    | Left
)
"""All events that a peer reports. ``events.jsonl`` has one per line, with its type as ``event``."""


def with_site_names(event: PeerEvent, name_of: Callable[[str], str]) -> PeerEvent:
    """Return an event about members with their ``name`` or ``names``, and any other unchanged."""

    def names(*groups: Iterable[PeerId]) -> dict[str, str]:
        return {peer: name_of(peer) for group in groups for peer in group}

    match event:
        case MemberChanged() | AverageRejected() | ScoresShown() | SlowTraining():
            return replace(event, name=name_of(event.member))
        case JoinRefused() | PeerDropped():
            return replace(event, name=name_of(event.peer))
        case EdgeChanged():
            return replace(event, name=name_of(event.neighbour))
        case BlockRefused():
            return replace(event, name=name_of(event.sender))
        case UpdateRefused():
            return replace(event, name=name_of(event.owner))
        case WaitingForMembers():
            return replace(event, names=names(event.missing, event.refused, event.downloading))
        case WaitingForWork():
            return replace(event, names=names(event.usual_seconds))
        case WaitingForAbsent():
            return replace(event, names=names(event.causes))
        case WaitingForData() | WaitingToLeave():
            return replace(event, names=names(event.members))
        case Participation():
            affected = (event.from_other_model, event.cut_off, event.silent)
            return replace(event, names=names(event.counted, *affected))
    return event

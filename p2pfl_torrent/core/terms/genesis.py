"""The settings that all peers of a swarm share, and their hash, the swarm id.

``Terms`` are the settings that each peer derives from its own configuration and model. A
``Genesis`` adds what the first peer of the swarm chooses: a random run id and the initial weights.

The number of rounds and the time-outs are the *schedule*. All members may change it at a restart.
The genesis then keeps the first schedule, so that the swarm keeps its id.
"""

import functools
import hashlib
from typing import Annotated, Any, Literal

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.errors import LocalProtocolError, RemoteProtocolError
from p2pfl_torrent.core.model.aggregators import DEFAULT_TERMS, AggregationTerms, make_aggregator
from p2pfl_torrent.core.model.shared_metrics import MetricTerms
from p2pfl_torrent.core.privacy.private_change import PrivacyTerms
from p2pfl_torrent.core.run_length import rounds_as_written
from p2pfl_torrent.core.secure_sums.sum_group import SecureSumTerms
from p2pfl_torrent.core.terms.admission_terms import OPEN_ADMISSION, AdmissionTerms

MAX_GENESIS_BYTES = 32768  # bytes of a genesis
_FOUNDING_BYTES = 256  # of a genesis without its terms: run id, creator and hash
MAX_RUNS = 100_000  # in a chain; each earlier run is a file in the state directory
MAX_EXPERIMENTS = 1 << 31
CRITICAL_SHARE = 0.3  # config.schema explains this default

Timing = Literal["train_timeout", "exchange_timeout", "quorum"]
TIMING_DEFAULTS: dict[Timing, float] = {
    "train_timeout": 3600.0,
    "exchange_timeout": 600.0,
    "quorum": 0.5,
}
"""The terms that leave working members out only if the user has set them."""


Count = Annotated[int, msgspec.Meta(ge=1, le=1 << 31)]
Seconds = Annotated[float, msgspec.Meta(gt=0, le=7 * 86400)]
Share = Annotated[float, msgspec.Meta(ge=0, le=1)]


class TopologyTerms(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The overlay: which members are neighbours.

    Attributes:
        type: star, ring, mesh, tree, full, groups, custom, or a registered name.
        connections: neighbours per peer of a mesh.
        arity: children per node of a tree.
        custom_graph: pairs of a member's number and its neighbours' numbers, sorted. Numbers count
            from 1 in ``members``, or in the roster if that is empty.
        members: the peer ids to which the numbers in ``custom_graph`` refer.
        redraw: rounds after which the overlay changes; 0 for never, which is not encoded.
        graph: hex hash of ``custom_graph`` and ``members`` if they are too long for a genesis; both
            are then empty, and all peers read them from their configurations. For a registered
            topology, it is or includes the hash of the first graphs.
        groups, sections: their numbers for the type groups, see ``membership.groups``; 1 is not
            encoded.
    """

    type: str
    connections: Count
    arity: Count
    custom_graph: tuple[tuple[int, tuple[int, ...]], ...]
    members: tuple[str, ...]
    redraw: Annotated[int, msgspec.Meta(ge=0, le=1 << 31)] = 0
    graph: Annotated[str, msgspec.Meta(max_length=64)] = ""
    groups: Count = 1
    sections: Annotated[int, msgspec.Meta(ge=1, le=1024)] = 1

    def hashed(self) -> TopologyTerms:
        """Return a copy that contains a hash instead of the graph."""
        data = msgspec.json.encode([self.graph or self.custom_graph, self.members])
        digest = hashlib.sha256(data).hexdigest()
        return msgspec.structs.replace(self, custom_graph=(), members=(), graph=digest)


class RoundTerms(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The deadlines of a round, and the rule by which it ends.

    Attributes:
        total: number of rounds in the run; ``UNLIMITED_ROUNDS`` if it has no last round.
        client_num: members for which round 1 waits.
        min_members: with fewer members than this, a round is solo.
        join_timeout: seconds after which round 1 starts with at least min_members.
        train_timeout: seconds of training after which the deadline is set without a quorum.
        exchange_timeout: seconds from the moment a quorum has published to the deadline.
        quorum: share of the live members that must have published before the deadline is set.
        min_completion_ratio: if less than this was received, the deadline is extended once,
            provided that this can help.
        max_staleness: rounds by which an update may be late and still count, with less weight.
        fill_max_age: rounds for which an owner's last received chunk may replace a missing one.
        max_num_samples: upper bound on the weight of one owner.
        fill: what replaces a missing chunk: "last", "recycle", "renormalise" or "round_start";
            "last" is not encoded.
        fill_decay: factor on the weight of a replaced chunk for each round of its age; 1 is not
            encoded.
        critical_share: share of an update's chunks, those with the highest rank, that makes the
            update viable; ``CRITICAL_SHARE`` is not encoded.
        sample: how many members train in a round or, below 1, which share of them; 0, for all, is
            not encoded.
        written: the terms of ``TIMING_DEFAULTS`` that the user has set to their defaults; not
            encoded if there are none.
    """

    total: Count
    client_num: Count
    min_members: Count
    join_timeout: Seconds
    train_timeout: Seconds
    exchange_timeout: Seconds
    quorum: Share
    min_completion_ratio: Share
    max_staleness: Annotated[int, msgspec.Meta(ge=0, le=1000)]
    fill_max_age: Annotated[int, msgspec.Meta(ge=0, le=1000)]
    max_num_samples: Count
    fill: Annotated[str, msgspec.Meta(min_length=1, max_length=64)] = "last"
    fill_decay: Annotated[float, msgspec.Meta(gt=0, le=1)] = 1.0
    critical_share: Annotated[float, msgspec.Meta(gt=0, le=1)] = CRITICAL_SHARE
    sample: Annotated[float, msgspec.Meta(ge=0, le=1 << 31)] = 0.0
    written: Annotated[tuple[Timing, ...], msgspec.Meta(max_length=len(TIMING_DEFAULTS))] = ()

    def is_set(self, term: Timing) -> bool:
        """Whether the user has set a term."""
        return getattr(self, term) != TIMING_DEFAULTS[term] or term in self.written

    @property
    def has_countdown(self) -> bool:
        """Whether the time-out runs from a quorum on, even while other members still train."""
        return self.is_set("exchange_timeout") or self.is_set("quorum")

    @property
    def has_deadline(self) -> bool:
        """Whether rounds go on without members that are too slow."""
        return self.has_countdown or self.is_set("train_timeout")


class Terms(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The settings that must be equal at all peers of a swarm.

    Attributes:
        name: the swarm's name.
        mode: which peers receive which updates, one of ``core.routes.MODES``.
        aggregator: the registered name of the rule that combines the updates.
        seed: from which all peers derive the same overlay.
        model: fingerprint of the model's tensors. The core does not interpret it.
        layout: digest of the chunk layout.
        compression: ``Compression.name`` of the chunk files; ``none`` is not encoded.
            ``Codec.genesis_suffix`` names the format of the files, and further labels name
            some of the ``RunRules``.
        aggregation: the aggregator's settings; the defaults are not encoded.
        architecture: the structure along which the model is divided into chunks; ``auto`` is not
            encoded. ``run_rules.EVEN_CUT`` stands for ``Layout.is_even``.
        fragment_share: for the mode ``fragment``, the share of an update's chunks that each peer
            fetches; 1 is not encoded.
        collect_share: for the mode ``reduce``, the share of the exchange window in which updates
            are collected; 0, in other modes, is not encoded.
        overlap: whether a round is exchanged while the next one is trained, from weights that are
            one round old; False is not encoded.
        clip_norm: limit on an owner's change of a chunk, as a multiple of the median change; see
            ``aggregation``. 0, for no limit, is not encoded.
        admission: which peers may take part; "open" is not encoded.
        privacy: how updates are clipped and get noise; None, for neither, is not encoded.
        secure_sums: None, if updates are not masked, is not encoded.
        compared: as ``ModelSpec.compared``; not encoded if it is empty.
        metrics: None, if none are shared, is not encoded.
        start_weights: "same" if every peer must bring the initial weights; "first", if the first
            peer sends them, is not encoded. For "listed", see ``Genesis.preferred``.
        drift_correction: whether updates have mean gradients; False is not encoded.
        adam_correction: whether updates have the sizes of gradients; False is not encoded.
    """

    name: Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
    mode: str
    aggregator: str
    seed: Annotated[int, msgspec.Meta(ge=0, le=(1 << 53))]
    model: str
    layout: str
    topology: TopologyTerms
    rounds: RoundTerms
    compression: Annotated[str, msgspec.Meta(min_length=1, max_length=64)] = "none"
    aggregation: AggregationTerms = DEFAULT_TERMS
    architecture: Annotated[str, msgspec.Meta(min_length=1, max_length=64)] = "auto"
    fragment_share: Annotated[float, msgspec.Meta(gt=0, le=1)] = 1.0
    collect_share: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.0
    overlap: bool = False
    clip_norm: Annotated[float, msgspec.Meta(ge=0, le=1000)] = 0.0
    admission: AdmissionTerms = OPEN_ADMISSION
    privacy: PrivacyTerms | None = None
    secure_sums: SecureSumTerms | None = None
    start_weights: Literal["first", "listed", "same"] = "first"
    compared: tuple[tuple[str, str], ...] = ()
    metrics: MetricTerms | None = None
    drift_correction: bool = False
    adam_correction: bool = False

    def with_schedule(self, rounds: RoundTerms) -> Terms:
        """Return a copy with the number of rounds and the time-outs of ``rounds``."""
        changed = msgspec.structs.replace(
            self.rounds,
            total=rounds.total,
            join_timeout=rounds.join_timeout,
            train_timeout=rounds.train_timeout,
            exchange_timeout=rounds.exchange_timeout,
            written=rounds.written,
        )
        return msgspec.structs.replace(self, rounds=changed)

    def with_total(self, total: int) -> Terms:
        """Return a copy with another number of rounds."""
        return self.with_schedule(msgspec.structs.replace(self.rounds, total=total))

    def least_updates(self) -> int:
        """Return the number of updates without which a round has no average."""
        if self.secure_sums is not None:
            return self.secure_sums.needed
        return make_aggregator(self.aggregator, self.aggregation).least

    def is_compatible(self, other: Terms) -> bool:
        """Whether other terms are the same, apart from the schedule."""
        return self.with_schedule(other.rounds) == other

    def within_bounds(self) -> Terms:
        """Return a copy that fits into a genesis, with a hash in place of a long topology."""
        if len(encode_terms(self)) + _FOUNDING_BYTES <= MAX_GENESIS_BYTES:
            return self
        return msgspec.structs.replace(self, topology=self.topology.hashed())


class PreviousRun(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The run with whose model a swarm begins.

    Attributes:
        number: its place in the chain of runs, from 1.
        round: that ended with the model.
        model_hash: hex hash of that round's state; empty if the creator has not stored it.
        record: hex SHA-256 of the run's record; see ``record.earlier_runs``.
    """

    number: Annotated[int, msgspec.Meta(ge=1, le=MAX_RUNS)]
    round: Count
    model_hash: Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{64})?\Z")]
    record: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]


class Genesis(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The definition of a swarm.

    Attributes:
        run_id: random, so that two runs of the same configuration are two swarms.
        creator: the peer that created the swarm.
        initial_hash: hex model_hash of the initial weights.
        frozen: a hex number whose bit i is set if tensor i was frozen at the creator. Empty, and
            not encoded, if none was, or if no stage of the round would change it.
        previous: None, and not encoded, unless the initial weights are the model of another run.
        preferred: whether the creator is the first listed site, with ``start_weights: listed``.
        has_open_rounds: whether the number of rounds is only a proposal, which a site may still
            raise or fix before round 1; False is not encoded.
        experiment: its place among the swarms of this name in the creator's program; 1 is not
            encoded.
    """

    terms: Terms
    run_id: Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
    creator: Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
    initial_hash: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]
    frozen: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]*$", max_length=1 << 14)] = ""
    previous: PreviousRun | None = None
    preferred: bool = False
    has_open_rounds: bool = False
    experiment: Annotated[int, msgspec.Meta(ge=1, le=MAX_EXPERIMENTS)] = 1

    @property
    def run_number(self) -> int:
        """This run's place in its chain of runs, from 1."""
        return 1 if self.previous is None else self.previous.number + 1

    @property
    def start_rank(self) -> tuple[int, int]:
        """Sorts swarms by their start: a previous run's latest model, then a preferred one."""
        if self.previous is None:
            return 0, -self.preferred
        return -self.previous.number, -self.previous.round

    @property
    def rounds_rank(self) -> tuple[bool, int]:
        """Sorts swarms by their number of rounds: a fixed one, then the largest proposal."""
        return self.has_open_rounds, -self.terms.rounds.total if self.has_open_rounds else 0

    @property
    def rank(self) -> tuple[int, ...]:
        """Before round 1, members move to a swarm with a lower rank."""
        return *self.start_rank, *self.rounds_rank

    def with_rounds_of(self, other: Genesis) -> Genesis:
        """Return a copy with another swarm's number of rounds, and whether that is open."""
        terms = self.terms.with_total(other.terms.rounds.total)
        return msgspec.structs.replace(self, terms=terms, has_open_rounds=other.has_open_rounds)

    def encode(self) -> bytes:
        """Canonical encoding, as for ``encode_terms``."""
        return _encode_genesis(self)

    @property
    def swarm_id(self) -> bytes:
        """SHA-256 of the canonical encoding (32 bytes)."""
        return hashlib.sha256(self.encode()).digest()


@functools.lru_cache(maxsize=16)  # every request between members needs the swarm id
def _encode_genesis(genesis: Genesis) -> bytes:
    return _canonical(genesis)


def encode_terms(terms: Terms) -> bytes:
    """Encode terms canonically.

    The encoding is JSON with sorted keys, without spaces, and with each number in its declared
    type.

    Raises:
        LocalProtocolError: a value is out of bounds, so that no peer would accept it.
    """
    return _canonical(terms)


def decode_terms(data: bytes) -> Terms:
    """Decode terms from another peer; RemoteProtocolError if they are invalid."""
    return _decode(data, Terms)


def decode_genesis(data: bytes) -> Genesis:
    """Decode a genesis from another peer; RemoteProtocolError if it is invalid."""
    return _decode(data, Genesis)


def _canonical(value: Terms | Genesis) -> bytes:
    # A struct does not convert its values: 60 in place of 60.0 would give another swarm id.
    try:
        checked = msgspec.convert(msgspec.to_builtins(value), prepared(type(value)))
        return msgspec.json.encode(_with_defaults(checked), order="deterministic")
    except (msgspec.MsgspecError, UnicodeEncodeError) as error:
        raise LocalProtocolError(f"{type(value).__name__} out of bounds ({error})") from error


def _with_defaults[S: msgspec.Struct](value: S) -> S:
    """Replace values that equal a default by the default itself.

    ``omit_defaults`` compares strings and floats by identity.
    """
    values = {name: getattr(value, name) for name in value.__struct_fields__}
    defaults = _defaults(type(value))
    same = {name: default for name, default in defaults.items() if values[name] == default}
    inner = {
        name: _with_defaults(part)
        for name, part in values.items()
        if isinstance(part, msgspec.Struct) and name not in same
    }
    return msgspec.structs.replace(value, **inner, **same)


@functools.cache
def _defaults(kind: type[msgspec.Struct]) -> dict[str, Any]:
    """Return the defaults by field name. Collecting them takes msgspec milliseconds."""
    return {field.name: field.default for field in msgspec.structs.fields(kind)}


def _decode[T](data: bytes, kind: type[T]) -> T:
    if len(data) > MAX_GENESIS_BYTES:
        raise RemoteProtocolError(f"{kind.__name__} of {len(data)} bytes is too long")
    try:
        return msgspec.json.decode(data, type=prepared(kind))
    except MALFORMED as error:
        raise RemoteProtocolError(f"malformed {kind.__name__} ({error})") from error


def differences(ours: Terms, theirs: Terms) -> dict[str, str]:
    """Describe each term that differs, as in ``{"rounds.total": "8 here and 10 there"}``."""
    found: dict[str, str] = {}

    def compare(path: str, a: Any, b: Any) -> None:
        if isinstance(a, dict) or isinstance(b, dict):
            a, b = a or {}, b or {}  # None is a feature that is off
            for key in sorted(a.keys() | b.keys(), key=str):
                compare(f"{path}.{key}" if path else str(key), a.get(key), b.get(key))
        elif a != b:
            found[path] = f"{_abbreviate(a)} here and {_abbreviate(b)} there"

    def written(terms: Terms) -> Any:
        mapping = _to_mapping(terms)
        mapping["rounds"]["total"] = rounds_as_written(terms.rounds.total)
        return mapping

    compare("", written(ours), written(theirs))
    return found


def _to_mapping(value: object) -> Any:
    """Convert a struct to a mapping that includes the values omitted from its encoding."""
    if isinstance(value, msgspec.Struct):
        return {name: _to_mapping(getattr(value, name)) for name in value.__struct_fields__}
    return msgspec.to_builtins(value)


def _abbreviate(value: object) -> str:
    text = "unset" if value is None or value == "" else str(value)
    return text if len(text) <= 60 else text[:24] + "..." + text[-8:]

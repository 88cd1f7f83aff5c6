"""Decides what became of each site's update in a round. All displays only put that into words.

An account comes from one site's report, from the signed record, or from ``combine``.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from operator import attrgetter

from p2pfl_torrent.core.peers import PeerId

MERGED = ("complete", "partial", "late", "dead")  # statuses of updates that were averaged


@dataclass(frozen=True, slots=True)
class OwnerReport:
    """What happened to one owner's update in one round.

    Attributes:
        owner: the peer that trained the update.
        trained_round: the round in which it was trained; lower than the report's round if it was
            late.
        num_samples: its weight before any discount. A short round raises it above the samples.
        weight: its weight in the average: num_samples times the staleness discount.
        chunks: number of its chunks that were received in time and merged.
        filled: number of missing chunks that were replaced by the owner's last received one; 0 in
            the modes with a common model.
        total: number of chunks in an update.
        status: "complete", "partial", "late" (merged in this round, but trained in an earlier one;
            only without a common model), "missing" (not received in time, though its owner is
            live), "dead" (its owner died first), "dropped" (too old to count), "refused" (its
            values could not be averaged), "another base" (only in logs of earlier versions),
            "absent" (its owner did not take part in the round: it was disconnected, stopped without
            leaving, or returned too late), "excused" (its owner had no data, and passed 0 samples),
            "left" (its owner left, and no other member has replaced it) or "repeated" (its owner
            has a new key, and the update of the key that it takes for its former one has counted
            instead).
        critical: share of its critical chunks that had arrived when the round closed, 0-1. These
            are the chunks that its owner ranked highest; ``bittorrent.critical_share`` sets how
            many.
        depth: with ``chunk.compression: progressive``, the bytes that have counted of the merged
            chunks, as a share of their exact values, 0-1. With other codecs it is 1.
        is_rebased: whether its change was added to other weights than it was trained from; true
            only in logs of earlier versions.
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
    depth: float = 1.0
    is_rebased: bool = False

    @property
    def merged(self) -> bool:
        """Whether at least a part of the update went into the average."""
        return self.status in MERGED

    @property
    def completeness(self) -> float:
        """Share of its chunks that were received in time and merged, 0-1."""
        return self.chunks / self.total if self.total else 0.0


class Outcome(Enum):
    """What became of a site's update. Where the holders of a model differ, the first one holds."""

    COUNTED = "counted"
    IN_PART = "counted in part"
    LATER = "counted in a later round"
    REPEATED = "its former key counted"
    UNUSABLE = "could not be averaged"
    TOO_LATE = "did not arrive in time"
    LEFT = "had left"
    AWAY = "took no part"
    EXCUSED = "owed no update"  # it had no data, was not drawn, or was no member in that round
    UNKNOWN = "unknown"


IN_AVERAGE = (Outcome.COUNTED, Outcome.IN_PART)
MISSED = (Outcome.LATER, Outcome.UNUSABLE, Outcome.TOO_LATE, Outcome.LEFT, Outcome.AWAY)
_RANKS = {outcome: rank for rank, outcome in enumerate(Outcome)}
_BY_STATUS = {
    "complete": Outcome.COUNTED, "partial": Outcome.IN_PART, "dead": Outcome.IN_PART,
    "missing": Outcome.TOO_LATE, "dropped": Outcome.TOO_LATE, "repeated": Outcome.REPEATED,
    "refused": Outcome.UNUSABLE, "another base": Outcome.UNUSABLE, "absent": Outcome.AWAY,
    "left": Outcome.LEFT, "excused": Outcome.EXCUSED,
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class RoundAccount:
    """The outcomes of one round.

    Attributes:
        outcomes: of the sites that the account lists.
        expected: the number of updates that the round should have had; 0 if that is unknown.
        group: the group of sites that the account is limited to, if any.
        late: the site and round of each earlier update that has counted in this round.
        awaited: for a site that was too late, the most seconds that another has waited for it.
        arrived: as ``RoundReport.arrived``; None unless the account is that of one site's merge.
        is_alone: whether that merge had nothing from another site.
        is_known: False if the account's sites have only taken the round's model from others.
    """

    round: int
    outcomes: Mapping[str, Outcome] = field(default_factory=dict)
    expected: int = 0
    group: int | None = None
    late: Sequence[tuple[str, int]] = ()
    awaited: Mapping[str, float] = field(default_factory=dict)
    arrived: float | None = None
    is_alone: bool = False
    is_known: bool = True

    def outcome(self, site: str) -> Outcome:
        """Return the outcome of any site, also of one that is not listed."""
        if self.is_known and not self.outcomes:  # there were too few sites for an average
            return Outcome.AWAY
        lists_all = self.expected and self.group is None
        return self.outcomes.get(site, Outcome.EXCUSED if lists_all else Outcome.UNKNOWN)

    def sites(self, *outcomes: Outcome) -> frozenset[str]:
        """Return the listed sites that have one of these outcomes."""
        return frozenset(site for site, outcome in self.outcomes.items() if outcome in outcomes)

    @property
    def counted(self) -> frozenset[str]:
        """The sites whose updates of this round are in its average, at least in part."""
        return self.sites(*IN_AVERAGE)

    @property
    def lacking(self) -> frozenset[str]:
        """The sites whose updates are known to be missing from it."""
        return self.sites(*MISSED, Outcome.REPEATED)

    @property
    def never_joined(self) -> int:
        """The number of expected sites that have no PeerId, since they have never joined."""
        return max(0, self.expected - len(self.outcomes))

    @property
    def is_partial(self) -> bool:
        """Whether the average lacks an expected update, or a part of one."""
        return bool(self.never_joined or self.sites(Outcome.IN_PART, *MISSED))

    def revised(self, later: Collection[str], lost: Collection[str]) -> RoundAccount:
        """Add what has turned out since the round.

        Args:
            later: the sites whose updates of this round have counted in a later one.
            lost: the sites that had died before it ended. A deadline can pass before that is known.
        """
        dead = dict.fromkeys(self.sites(Outcome.TOO_LATE).intersection(lost), Outcome.AWAY)
        merged = dict.fromkeys(self.lacking.intersection(later), Outcome.LATER)
        return replace(self, outcomes={**self.outcomes, **dead, **merged})


def from_owners(
    round: int,
    owners: Sequence[OwnerReport],
    *,
    site: str,
    expected: int,
    completeness: float,
    seconds: float,
    untouched: int,
    group: int | None,
) -> RoundAccount:
    """Return the account of a site that has merged a round, from these values of its report."""
    current = [own for own in owners if own.trained_round == round]
    outcomes: dict[str, Outcome] = {own.owner: _outcome(own, untouched) for own in current}
    others = [own for own in current if own.owner != site and own.status != "repeated"]
    if others and all(own.status == "excused" for own in others) and expected == len(current):
        return RoundAccount(round, outcomes, expected, group, arrived=1.0)  # nothing was to arrive
    others = [own for own in others if own.status != "excused"]
    shares = [1.0 if own.status == "complete" else own.completeness for own in others if own.merged]
    owed = len(others) + max(0, expected - len(current))
    arrived = sum(shares) / owed if owed else completeness
    if Outcome.IN_PART in outcomes.values():
        # A site that merges only with its neighbours may want just a part of each update.
        arrived = min(completeness, arrived) if expected or len(shares) < owed else completeness
    late = [own for own in owners if own.status == "late" and untouched < own.total]
    has_others = any(own.merged and own.owner != site for own in owners)
    return RoundAccount(
        round,
        outcomes,
        expected,
        group,
        late=[(own.owner, own.trained_round) for own in late],
        awaited={own.owner: seconds for own in others if outcomes[own.owner] is Outcome.TOO_LATE},
        arrived=arrived,
        is_alone=bool(owners) and not (completeness and (has_others or group is not None)),
    )


def _outcome(own: OwnerReport, untouched: int) -> Outcome:
    outcome = _BY_STATUS.get(own.status, Outcome.UNKNOWN)
    if untouched and outcome in IN_AVERAGE:  # a robust aggregator may have had too few updates
        return Outcome.IN_PART if untouched < own.total else Outcome.UNUSABLE
    return outcome


def combine(
    round: int, accounts: Sequence[tuple[str, int, RoundAccount]], *, is_shared: bool
) -> RoundAccount:
    """Return the account of the model that most sites hold.

    Of equally common models, that with the most common list of updates is taken, and then that with
    the most updates. So logs and the record lead to the same choice, in any order.

    Args:
        accounts: each with the hash of its model, and the number of sites that have given it.
        is_shared: whether the sites should have a common model. If not, an update has counted if it
            is in the model of any site that was not alone.
    """
    holders: Counter[str] = Counter()
    agreeing: Counter[frozenset[str]] = Counter()
    for model, sites, each in accounts:
        holders[model] += sites
        agreeing[each.counted] += sites if each.outcomes else 0

    def rank(given: tuple[str, int, RoundAccount]) -> tuple[int, int, int, bool, str]:
        model, _, each = given
        return holders[model], agreeing[each.counted], len(each.counted), each.is_partial, model

    chosen = [each for _, _, each in accounts]
    if is_shared and accounts:
        common, _, best = max(accounts, key=rank)
        chosen = [each for model, _, each in accounts if model == common]
        # Sites that train alike can reach one model from different updates.
        chosen = [each for each in chosen if each.group is not None or each.counted == best.counted]
    else:
        chosen = [each for each in chosen if len(each.counted) > 1] or chosen
    listed = {pair for each in chosen for pair in each.outcomes.items()}
    # The best outcome of a site comes last, and so replaces the others.
    outcomes = dict(sorted(listed, key=lambda pair: -_RANKS[pair[1]]))
    by_group = {each.group: each.expected for each in sorted(chosen, key=attrgetter("expected"))}
    return RoundAccount(
        round,
        outcomes,
        expected=sum(by_group.values()),
        group=next((group for group in by_group if group is not None), None),
        awaited=dict(sorted(pair for each in chosen for pair in each.awaited.items())),
        is_known=any(each.is_known for each in chosen),
    )

"""The rules by which a round closes, and which updates are then merged."""

import math
from collections.abc import Callable, Collection, Container, Mapping, Set
from dataclasses import dataclass
from typing import Literal

from p2pfl_torrent.core.exchange.exchange_events import Contribution, Substitute
from p2pfl_torrent.core.exchange.round_clock import quorum
from p2pfl_torrent.core.model.aggregation import staleness_factor
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.seals.seal import Reason
from p2pfl_torrent.core.terms.genesis import RoundTerms
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.picker import Picker
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate, UpdateRegistry

MIN_FILL_FACTOR = 2.0**-40  # negligible beside fresh values, yet above zero, so that substitutes
# alone still have an average

type Decision = Reason | Literal["extend", "missed"]
"""Why to close a round now; or else to extend its deadline, or to download its result."""


@dataclass(frozen=True, slots=True)
class RoundProgress:
    """The progress of a round at one moment.

    Its bytes are those of all updates of other peers that could be merged in the round.

    Attributes:
        waiting_for: the members whose updates of this round are expected and not complete.
        unannounced: whether the manifest of one of those is not here yet.
        has_missing: whether any update that could be merged is incomplete.
        bytes_available: missing bytes of the updates of which a holder has a missing chunk.
        viable: whether the critical chunks of a quorum of this round's updates are here, including
            this peer's own update.
        senders: the members from which the round needs data next; None for ``waiting_for``.
        is_averaging: whether this peer is computing averages for other members.
        collects_until: when the members that average for others stop waiting for updates.
    """

    waiting_for: tuple[PeerId, ...]
    unannounced: bool
    has_missing: bool
    bytes_verified: int
    bytes_announced: int
    bytes_available: int
    viable: bool
    senders: Collection[PeerId] | None = None
    is_averaging: bool = False
    collects_until: float = math.inf

    @property
    def completeness(self) -> float:
        """Verified over announced bytes; 1 if nothing was announced."""
        return self.bytes_verified / self.bytes_announced if self.bytes_announced else 1.0


def measure_progress(
    *,
    local: PeerId,
    round: int,
    round_terms: RoundTerms,
    registry: UpdateRegistry,
    downloads: Picker,
    live: Container[PeerId],
    expected: Mapping[PeerId, int],
) -> RoundProgress:
    """Measure the progress of a round.

    Args:
        live: the members whose announcements count. Others could announce chunks, and never send
            them.
        expected: the members whose updates are needed, each with the round from which it takes
            part.
    """
    has_missing = False
    verified = announced = available = 0
    num_viable = 0
    for known in registry.mergeable(round, round_terms.max_staleness):
        num_viable += known.manifest.round == round and not known.num_critical_missing
        if known.manifest.owner == local and known.is_complete:  # incomplete after a disk fault
            continue
        total = known.bytes_wanted
        announced += total
        if known.is_complete:
            verified += total
            continue
        has_missing = True
        here = min(total, downloads.bytes_verified(known.manifest.update))
        verified += here
        if downloads.missing_available(known.manifest.update, among=live):
            available += total - here
    waiting_for = tuple(
        sorted(peer for peer in expected if is_awaited(peer, local, round, registry, expected))
    )
    unannounced = any(registry.find(member, round) is None for member in waiting_for)
    num_expected = sum(joined_round <= round for joined_round in expected.values())
    return RoundProgress(
        waiting_for,
        unannounced,
        has_missing,
        verified,
        announced,
        available,
        viable=num_viable >= quorum(round_terms, num_expected),
    )


def is_awaited(
    member: PeerId,
    local: PeerId,
    round: int,
    registry: UpdateRegistry,
    members: Mapping[PeerId, int],
) -> bool:
    """Whether a round waits for a member's update.

    It does not once the update is complete, or excluded because its owner signed two.

    Args:
        members: each with the round from which it takes part.
    """
    if member == local or members.get(member, math.inf) > round:
        return False
    known = registry.find(member, round)
    return not registry.has_equivocated(member, round) if known is None else not known.is_complete


@dataclass(frozen=True, slots=True)
class DeadlineWindow:
    """The time until a round's deadline, and how much can be downloaded in it.

    Attributes:
        seconds_left: seconds to the deadline; None if there is none yet.
        extension: seconds by which the deadline can still be extended; 0 if it was already.
        rate: measured bytes per second of all holders together.
        settled: whether no missing chunk has become available for a while.
    """

    seconds_left: float | None
    extension: float
    rate: float
    settled: bool

    @property
    def is_over(self) -> bool:
        """Whether the deadline has passed."""
        return self.seconds_left is not None and self.seconds_left <= 0.0

    def can_carry(self, nbytes: int) -> bool:
        """Whether this many bytes can arrive by the deadline, at the measured rates."""
        return self.seconds_left is not None and self.rate * max(0.0, self.seconds_left) >= nbytes


def close_decision(
    progress: RoundProgress,
    window: DeadlineWindow,
    min_completion: float,
    is_hopeless: Callable[[], bool],
) -> Decision | None:
    """Decide whether to close a round now; None to wait.

    Args:
        min_completion: the deadline may be extended once to reach this completeness.
        is_hopeless: whether no missing chunk can arrive by the deadline any more. Called only if
            the answer matters.
    """
    if not progress.waiting_for and not progress.has_missing:
        return "complete"
    if window.is_over:
        return "extend" if should_extend(progress, window, min_completion) else "deadline"
    if not progress.waiting_for and not progress.bytes_available and window.settled:
        return "settled"
    if not progress.has_missing or progress.unannounced or not is_hopeless():
        return None
    return None if should_extend(progress, window, min_completion) else "deadline"


def should_extend(progress: RoundProgress, window: DeadlineWindow, min_completion: float) -> bool:
    """Whether an extension is needed, and long enough to reach ``min_completion``."""
    if not window.extension or progress.viable or progress.completeness >= min_completion:
        return False
    more = min(progress.bytes_available, window.rate * window.extension)
    return progress.bytes_verified + more >= min_completion * progress.bytes_announced


def predicted_miss(progress: RoundProgress, window: DeadlineWindow) -> float:
    """Share of the missing bytes that will not arrive by the deadline, at the measured rates."""
    missing = progress.bytes_announced - progress.bytes_verified
    if window.seconds_left is None or missing <= 0 or window.rate <= 0.0:
        return 0.0
    return 1.0 - min(1.0, window.rate * max(0.0, window.seconds_left) / missing)


def select_contributions(
    *,
    local: PeerId,
    round: int,
    round_terms: RoundTerms,
    registry: UpdateRegistry,
    dead: Collection[PeerId],
    weight: Callable[[PeerId, int], float] = lambda owner, num_samples: float(num_samples),
) -> tuple[Contribution, ...]:
    """Select what to merge in a round, in the order in which all peers sum it.

    An update of this round is merged with the chunks that are here. If the swarm has agreed on it,
    older chunks of the same owner replace the missing ones. An update without any chunk here is
    left for the next round. So is an incomplete one of an earlier round that may yet be completed.

    Args:
        registry: the known updates.
        weight: returns the weight of an owner's update, from its number of samples.
    """
    mergeable = [
        known
        for known in registry.mergeable(round, round_terms.max_staleness)
        if _is_merged_now(known, round, round_terms.max_staleness, registry)
    ]
    merged = {known.manifest.update for known in mergeable}
    result: list[Contribution] = []
    for known in mergeable:
        owner, header = known.manifest.owner, known.manifest.header
        staleness = round - header.round
        discounted = weight(owner, header.num_samples) * staleness_factor(staleness)
        result.append(
            Contribution(
                manifest=known.manifest,
                weight=discounted,
                chunks=tuple(chunk for chunk in known.held if chunk in known.wanted),
                substitutes=_find_substitutes(
                    known, discounted, round, round_terms, registry, merged
                ),
                status=_status(known, staleness, owner in dead),
                critical_completeness=known.critical_completeness,
                wanted=tuple(known.wanted),
            )
        )
    return tuple(result)


def _is_merged_now(
    known: KnownUpdate, round: int, max_staleness: int, registry: UpdateRegistry
) -> bool:
    """Whether to merge an update now, instead of in a later round.

    Once its owner's update of this round is here, the rest of an older one is unlikely to follow:
    the peers on its way have merged what they had. Keeping it would split the models once more.
    """
    if known.held.count == 0:
        return False
    if known.is_complete or round - known.manifest.round in (0, max_staleness):
        return True
    current = registry.find(known.manifest.owner, round)
    return current is not None and current.is_complete


def _find_substitutes(
    known: KnownUpdate,
    weight: float,
    round: int,
    round_terms: RoundTerms,
    registry: UpdateRegistry,
    merged: Set[UpdateId],
) -> dict[int, Substitute]:
    """Find an older update for each missing chunk, except those that are ``merged`` themselves."""
    if known.is_complete or round_terms.fill != "last":
        return {}
    substitutes = {}
    for chunk in known.wanted:
        if chunk in known.held:
            continue
        update = registry.find_substitute(
            known.manifest.owner, chunk, round, round_terms.fill_max_age
        )
        if update is not None and update not in merged:
            age = known.manifest.round - registry[update].manifest.round
            substitutes[chunk] = Substitute(
                update, weight * fill_factor(round_terms.fill_decay, age)
            )
    return substitutes


def fill_factor(decay: float, age: int) -> float:
    """Share of its owner's weight that a substitute gets which is ``age`` rounds older: decay^age.

    Old values pull the model back to an earlier state. The factor is never zero, so that a chunk of
    which only substitutes are here still has an average.
    """
    factor = 1.0
    for _ in range(age):  # not a power, because libraries round that differently
        factor = max(factor * decay, MIN_FILL_FACTOR)
    return factor


def _status(known: KnownUpdate, staleness: int, dead: bool) -> str:
    """The status of a merged update, as in ``OwnerReport``."""
    if staleness:
        return "late"
    if known.is_complete:
        return "complete"
    return "dead" if dead else "partial"


def named_contribution(
    manifest: Manifest,
    depths: Mapping[int, int],
    num_chunks: int,
    registry: UpdateRegistry,
    dead: Collection[PeerId],
) -> Contribution:
    """Return the contribution of an update of which a seal counts some chunks, at these depths."""
    everything = tuple(range(num_chunks))
    critical = registry.top_ranked(manifest, everything)
    partial = "dead" if manifest.owner in dead else "partial"
    return Contribution(
        manifest=manifest,
        weight=float(manifest.header.num_samples),
        chunks=tuple(depths),
        substitutes={},
        status="complete" if len(depths) == num_chunks else partial,
        critical_completeness=len(critical.intersection(depths)) / len(critical),
        wanted=everything,
        depths={chunk: depth for chunk, depth in depths.items() if depth != EXACT},
    )


def expired_updates(registry: UpdateRegistry, round: int, max_staleness: int) -> list[KnownUpdate]:
    """The updates that are too old to be merged, and were not reported as dropped yet."""
    return [k for k in registry if k.manifest.round < round - max_staleness and _is_unreported(k)]


def _is_unreported(known: KnownUpdate) -> bool:
    return known.merged_in is None and known.wanted.count > 0 and not known.reported_dropped


class MissedUpdates:
    """Finds updates that arrived too late even to be downloaded, so that they can be reported.

    Their manifests alone do not show it, because any peer can repeat an old manifest of an update
    that was merged in time. So this remembers since which round each owner's updates have been
    missing.
    """

    def __init__(self) -> None:
        self._missing_since: dict[PeerId, int] = {}  # live and dead members only, so it is limited
        self._dropped: set[tuple[PeerId, int]] = set()

    def add_expired(self, owner: PeerId, round: int) -> None:
        """Record a verified manifest of a round that is too old to be merged."""
        if round >= self._missing_since.get(owner, round + 1):
            self._missing_since[owner] = round + 1
            self._dropped.add((owner, round))

    def add_unmerged(self, known: KnownUpdate) -> None:
        """Record an update that has expired or was deleted, if it was wanted and never merged."""
        if _is_unreported(known):
            known.reported_dropped = True
            self._dropped.add((known.manifest.owner, known.manifest.round))

    def close_round(
        self,
        round: int,
        missing: Collection[PeerId],
        live: Collection[PeerId],
        dead: Collection[PeerId],
        contributions: Collection[Contribution],
    ) -> list[tuple[PeerId, int]]:
        """Record that a round was closed, and return the (owner, round) of updates to report.

        An owner's updates count as missing until a round merges the one that the owner trained in
        that same round: a member that returns after it was declared dead is at first too late.
        """
        owners = {*self._missing_since, *missing, *dead}.intersection((*live, *dead))
        missing_since = {owner: self._missing_since.get(owner, round) for owner in owners}
        for contribution in contributions:
            owner, trained_round = contribution.manifest.owner, contribution.manifest.round
            if owner in missing_since:
                missing_since[owner] = max(missing_since[owner], trained_round + 1)
                if trained_round == round:
                    del missing_since[owner]
        self._missing_since = missing_since
        dropped, self._dropped = self._dropped, set()
        return sorted(dropped)

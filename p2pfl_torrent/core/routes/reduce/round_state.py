"""What a peer knows of one round, and which average of each chunk it would name.

The exchange window of a round is divided like this::

    time                   from then on
    ---------------------  --------------------------------------------------------------
    the window opens       leads collect updates
    collecting ends        leads average what they have
    1 grace period later   the next member acts in place of a silent one
    2 grace periods later  a checker gives up an average that it cannot check, and leads
    3 grace periods later  averages with one signature are fetched, to have at the deadline
    5 grace periods later  the deadline

If all members are on time, nobody waits for any of these times. They count only while the round's
clock runs.

So a chunk can get several averages. The round's seal names the one that counts.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set

from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.exchange.round_clock import RoundClock
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.importance import importance_factor
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.reduce.committees import Signers
from p2pfl_torrent.core.routes.reduce.tally import Average, Tally
from p2pfl_torrent.core.terms.genesis import Terms
from p2pfl_torrent.core.transfer.manifest import Level, Manifest

GRACE_PERIODS_AFTER_COLLECTING = 5  # two remain to spread an average that had to be computed anew
GIVE_UP_AFTER = 2  # grace periods in which an average could not be checked
UNCONFIRMED_AFTER = 3  # grace periods after collecting

Contributor = PeerId | int
"""The source of one input: a member for an average, the number of a group for a total."""


def is_mean(terms: Terms) -> bool:
    """Whether a swarm's averages are weighted means, not the result of a robust rule."""
    aggregator = make_aggregator(terms.aggregator, terms.aggregation)
    return aggregator.is_weighted and aggregator.combine is None and not terms.clip_norm


class RoundState:
    """The facts of a round that decisions about its chunks depend on.

    Attributes:
        level: of the averages.
        is_robust: whether the swarm's rule limits what one member can change.
        live: the live members, each with the round from which it takes part. A member that has
            named another start is left out, since it averages for another chain of seals.
        spread_seconds: the part of the exchange window after collecting.
        collect_end: when leads stop waiting for updates; infinite until the window has opened.
        early_until: an average that lacks a member is premature if it is signed before this.
        grace_period: seconds for which a member that is alive but silent is waited for.
        review_at: the next time at which ``poll_timer`` will give another answer.
        laggard: a lead that has signed nothing, long after all other leads have signed.
        decisions: the lines for the debug log that the route has yet to take.
    """

    level = Level.GROUP

    def __init__(
        self,
        exchange: ExchangeState,
        committees: Signers,
        spread_seconds: float,
        grace_period: float,
    ) -> None:
        self.exchange = exchange
        self.local, self.round = exchange.local, exchange.round
        self.registry, self.downloader = exchange.registry, exchange.downloader
        self.clock = exchange.clock or RoundClock(exchange.round_terms, 0, 0.0)
        self.former_keys = exchange.pace.former_keys
        self.is_robust = not is_mean(exchange.terms)
        self.spread_seconds = spread_seconds
        self.live = self.members()
        self.committees = committees
        self.tally = Tally()
        self.collect_end = self.early_until = math.inf
        self.grace_period = grace_period
        self.review_at = math.inf
        self.laggard: PeerId | None = None
        self.decisions: list[str] = []
        self._watched_since = math.inf
        self._present: set[PeerId] = set()  # the members that were awaited ever since

    def members(self) -> Mapping[PeerId, int]:
        """Work out ``live`` from the current roster."""
        return self.exchange.on_own_chain(self.exchange.group.members)

    def set_committees(self, committees: Signers, now: float) -> None:
        """Go on with other members or committees."""
        self.live = self.members()
        self.committees = committees
        self.tally.recount(committees, now)
        self._present.intersection_update(self.awaited_members())

    def note_losses(self, live: Set[PeerId]) -> None:
        """Record at once who is lost. A member may be back before the committees change."""
        self._present.intersection_update(live)

    def watch_members(self, now: float) -> None:
        """Note from now on which members are present, to tell whom leads have to wait for."""
        self._watched_since, self._present = now, set(self.awaited_members())

    def follow_clock(self, window_seconds: float) -> None:
        """Work out the end of collecting again, after the clock has changed."""
        clock, seconds = self.clock, window_seconds - self.spread_seconds
        self.collect_end = clock.after(clock.opened_at, seconds)
        self.early_until = clock.after(clock.opened_at, seconds - self.grace_period)

    def log(self, chunk: int, text: str) -> None:
        """Record a decision about a chunk, with its reason."""
        self.decisions.append(f"round {self.round}, chunk {chunk}: {text}")

    def after(self, time: float, periods: float) -> float:
        """Return when the round's clock has run for some grace periods since a time."""
        return self.clock.after(time, periods * self.grace_period)

    def poll_timer(self, time: float, now: float) -> bool:
        """Return whether a time has come. If not, set ``review_at`` to ask again by then."""
        if now < time:
            self.review_at = min(self.review_at, time)
        return now >= time

    def poll_grace_timer(self, since: float, periods: int, now: float) -> bool:
        """As ``poll_timer``, for some grace periods after both a time and the end of collecting."""
        return self.poll_timer(self.after(max(since, self.collect_end), periods), now)

    # --- updates -----------------------------------------------------------------------------

    def awaited(self) -> Sequence[Contributor]:
        """The contributors that should be in every average."""
        return self.awaited_members()

    def awaited_members(self) -> list[PeerId]:
        """The members whose updates should be in every average."""
        return [
            peer
            for peer, joined_round in self.live.items()
            if joined_round <= self.round
            and not self.registry.has_equivocated(peer, self.round)
            and not self.exchange.has_lost(peer)
        ]

    def inputs(self, chunk: int) -> dict[Contributor, UpdateId]:
        """The known updates that a lead is to average."""
        found = map(self.update_of, self.registry.publishers(self.round))
        return {manifest.owner: manifest.update for manifest in found if manifest}

    def update_of(self, owner: PeerId) -> Manifest | None:
        """A member's only update of this round, if it was trained from this peer's start."""
        known = self.registry.find(owner, self.round)
        is_valid = known is not None and known.manifest.header.base_hash == self.exchange.start
        return known.manifest if known is not None and is_valid else None

    def weight(self, source: Manifest, chunk: int) -> float:
        """Return the weight of an input in the average of a chunk."""
        weight = float(source.header.num_samples)
        if self.exchange.terms.aggregation.importance_weighting:
            weight *= importance_factor(source.ranks[chunk], len(source.ranks))
        return weight

    def without_repeats(self, inputs: Mapping[Contributor, UpdateId], chunk: int) -> list[UpdateId]:
        """Return a lead's inputs, except those whose chunk is here under the site's former key."""
        owners = {c for c in inputs if isinstance(c, str) and self.held_depths(inputs[c], chunk)}
        repeated = owners - self.former_keys.one_per_site(owners, self.round)
        return [update for contributor, update in inputs.items() if contributor not in repeated]

    def contributor_of(self, update: UpdateId, chunk: int) -> Contributor | None:
        """The member for which ``update_of`` has this id; None if none is known."""
        owner = self.registry.owner_of(update)
        manifest = None if owner is None else self.update_of(owner)
        return owner if manifest is not None and manifest.update == update else None

    def holds(self, update: UpdateId, chunk: int, depth: int = EXACT) -> bool:
        """Whether a chunk of an update, or of a manifest of averages, is here to a depth."""
        known = self.registry.get(update)
        if known is None:
            return False
        files = known.manifest.files(chunk, depth)
        return known.manifest.entries[files[-1]].size > 0 and known.held.has_all(files)

    def held_depths(self, update: UpdateId, chunk: int) -> list[int]:
        """The depths to which a chunk of a known update is here; the least first."""
        offered = self.registry[update].manifest.offered_depths(chunk)
        return [depth for depth in offered if self.holds(update, chunk, depth)]

    def can_get(self, update: UpdateId, chunk: int, depth: int = EXACT) -> bool:
        """Whether a chunk of a known update is here, or its owner or another peer can send it."""
        known = self.registry[update]
        return self.can_send(known.manifest) or all(
            file in known.held or self.downloader.is_announced(update, file)
            for file in known.manifest.files(chunk, depth)
        )

    def can_send(self, manifest: Manifest) -> bool:
        """Whether the signer of a manifest is live, and can be expected to have the files."""
        signer = manifest.owner
        has_lost = self.exchange.has_lost(signer, averages=manifest.has_averages)
        return signer in self.live and not (has_lost or self.exchange.has_skipped_ahead(signer))

    def available_depth(self, update: UpdateId, chunk: int) -> int:
        """Return the depth of all layers that can be fetched; the least depth if none can."""
        offered = self.registry[update].manifest.offered_depths(chunk)
        layers = (depth for depth in offered if depth != EXACT)
        return max((d for d in layers if self.can_get(update, chunk, d)), default=offered[0])

    # --- averages ----------------------------------------------------------------------------

    def add_averages(self, manifest: Manifest, now: float) -> None:
        """Count the signatures in a manifest of averages."""
        self.tally.add(manifest, self.committees, now)

    def averages(self, chunk: int) -> list[Average]:
        """The averages of a chunk, except those that were lost with their signers."""
        return [
            average
            for average in self.tally.averages(chunk)
            if any(self.can_get(update, chunk) for update in average.signatures.values())
        ]

    def has_valid_sources(self, average: Average, chunk: int) -> bool:
        """Whether each known source is another contributor's only input, at a depth that it has."""
        known = [update for update in average.sources if update in self.registry]
        contributors = {self.contributor_of(update, chunk) for update in known}
        if None in contributors or len(contributors) < len(known):
            return False
        offered = {each: self.registry[each].manifest.offered_depths(chunk) for each in known}
        return all(average.depths.get(each, EXACT) in offered[each] for each in known)

    def is_settled(self, chunk: int, update: UpdateId | None) -> bool:
        """Whether a chunk has a confirmed average, or a live member's that contains an update."""
        return any(
            average.is_confirmed
            or (update in average.sources and not self.live.keys().isdisjoint(average.signatures))
            for average in self.averages(chunk)
        )

    def is_premature(self, average: Average, chunk: int, lacking: Set[object]) -> bool:
        """Whether an average lacks contributors for which its lead should still have waited.

        Clocks differ a little, so the last grace period of collecting does not count.
        """
        return bool(lacking) and average.seen_at < self.early_until

    def outvoted(self, chunk: int, confirmed: Average) -> Iterator[tuple[PeerId, str]]:
        """Yield the members that have signed a worse average than the confirmed one, and why.

        A member that has lost its files may have signed again, without knowing it.
        """
        seen = set(confirmed.signatures)
        for average in self.tally.averages(chunk):
            left_out = set(confirmed.sources) - set(average.sources)
            is_part = set(average.sources) < set(confirmed.sources)
            for peer in () if average is confirmed else average.signatures:
                if self.exchange.has_lost(peer) or self.exchange.has_lost(peer, averages=True):
                    continue
                if peer in seen:
                    yield peer, "it signed two different averages"
                elif average.has_inputs_of(confirmed):
                    yield peer, "two other members got another result from the same updates"
                elif is_part and any(self._was_due(update, average) for update in left_out):
                    yield peer, "it left out an update that two other members counted"
                seen.add(peer)

    def _was_due(self, update: UpdateId, average: Average) -> bool:
        """Whether this peer has seen an average signed too early, while an owner was present.

        An honest lead does not wait for a member that is away, nor beyond the end of collecting.
        It also signs an empty average if it could not open a masked sum.
        """
        if self.exchange.layout.is_masked and not average.sources:
            return False
        owners = set(map(self.registry.owner_of, average.sources))
        if self.registry.owner_of(update) in self.former_keys.successors(owners, self.round):
            return False
        if self.exchange.is_caught_up or self.clock.opened_at <= self.exchange.opened_at:
            return False  # this peer began the round late, so the lead's time may have been over
        is_too_soon = self._watched_since <= average.seen_at < self.early_until
        involved = {self.registry.owner_of(update), *average.signatures} - {None}
        return is_too_soon and involved <= self._present

    def copy_of(self, average: Average, chunk: int) -> UpdateId:
        """The manifest by which to read or fetch an average. Each signer has a copy."""
        return max(
            average.signatures.values(),
            key=lambda update: (
                self.holds(update, chunk),
                self.downloader.is_announced(update, chunk),
                self.can_get(update, chunk),
            ),
        )

    def review_laggard(self, leads: Set[PeerId], now: float) -> bool:
        """Decide again which lead is the ``laggard``, and return whether that has changed.

        The others' averages show that all updates could be delivered. The last lead gets as much
        time again as they have taken, but at least a grace period.
        """
        before = self.laggard
        self.laggard = None
        idle = leads - self.tally.all_signers
        if len(idle) == 1 and len(leads) > 1 and self.local not in idle:
            chunks = range(self.exchange.num_chunks)
            others = (k for k in chunks if self.committees.of(k)[0] not in idle)
            done_at = self._whole_at(others)
            seconds = max(self.grace_period, done_at - self.clock.opened_at)
            if done_at < math.inf and self.poll_timer(self.clock.after(done_at, seconds), now):
                [self.laggard] = idle
        return self.laggard != before

    def _whole_at(self, chunks: Iterable[int]) -> float:
        """Return since when each of these chunks has an average of all members, or infinity."""
        members = len(self.awaited())

        def since(chunk: int) -> float:
            whole = (each for each in self.tally.averages(chunk) if len(each.sources) >= members)
            return min((average.seen_at for average in whole), default=math.inf)

        return max(map(since, chunks))

    def next_signers(self, chunk: int) -> list[PeerId]:
        """The members of a committee that have not signed, in the order in which they should.

        Members that were passed over because they were silent come last.
        """
        members, signers = self.committees.of(chunk), self.tally.signers(chunk)
        after = max((place + 1 for place, peer in enumerate(members) if peer in signers), default=0)
        waiting = [peer for peer in (*members[after:], *members[:after]) if peer not in signers]
        if self.laggard in waiting:
            waiting.sort(key=lambda peer: peer == self.laggard)
        if self.exchange.has_losses:
            return [peer for peer in waiting if not self.exchange.has_skipped_ahead(peer)]
        return waiting

    def choose(self, chunk: int, now: float) -> Average | None:
        """The average of a chunk that this peer would name; None while it has none."""
        averages = self.averages(chunk)
        eligible = [average for average in averages if average.is_confirmed]
        if averages and not eligible and self.may_take_unconfirmed(chunk, now):
            eligible = [average for average in averages if self._is_credible(average, chunk)]
        return min(eligible, key=lambda a: (-len(a.sources), a.blocks), default=None)

    def may_take_unconfirmed(self, chunk: int, now: float) -> bool:
        """Whether a second signature cannot come, or would come too late."""
        if not self.next_signers(chunk):
            return True
        return not self.is_robust and self.poll_grace_timer(
            self.collect_end, UNCONFIRMED_AFTER, now
        )

    def _is_credible(self, average: Average, chunk: int) -> bool:
        """Whether nothing that this peer knows speaks against an average with one signature."""
        others = (each for each in self.tally.averages(chunk) if each is not average)
        has_double_signer = any(each.signatures.keys() & average.signatures for each in others)
        if has_double_signer or self.is_refuted(average, chunk):
            return False
        return self._has_known_sources(average, chunk)

    def is_refuted(self, average: Average, chunk: int) -> bool:
        """Whether this peer has signed another result for the same inputs."""
        others = (each for each in self.tally.averages(chunk) if each is not average)
        return any(self.local in each.signatures and each.has_inputs_of(average) for each in others)

    def _has_known_sources(self, average: Average, chunk: int) -> bool:
        return all(self.contributor_of(update, chunk) is not None for update in average.sources)

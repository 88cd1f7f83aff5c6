"""Decides what this peer does for the chunks in whose committees it is.

When it is this peer's turn to sign an average of a chunk, it does the first of these that applies:

1. *Check* another member's average, and sign the same bytes. That needs the average, and a few sums
   from each owner (``check_sums``).
2. *Recompute* it from the same updates, if the check failed or sums cannot check it.
3. *Lead*: collect the chunk of all updates and average them, if no usable average exists.

The average of masked updates cannot be checked, so it is *copied* in place of the first two.
``DelegateDuties`` also copies averages, for other groups.
"""

import hashlib
import math
from collections.abc import Callable, Iterable, Set
from dataclasses import dataclass, field
from enum import Enum

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.model.chunk_values import ChunkSource
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.reduce.collecting import Collector, LayerCollector
from p2pfl_torrent.core.routes.reduce.round_state import GIVE_UP_AFTER, RoundState, is_mean
from p2pfl_torrent.core.routes.reduce.tally import Average
from p2pfl_torrent.core.terms.genesis import Terms
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Depths, Level, Manifest
from p2pfl_torrent.core.transfer.messages import SEED_BYTES, GetSums, Have, HeldChunks, Sums
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate

# Each manifest and each request for sums goes to all members. So chunks that are ready wait for
# those that are not, for the longest of these times:
MIN_BATCH_SECONDS = 0.5
BATCH_SECONDS_PER_MEMBER = 0.125  # up to half a grace period
BATCH_SHARE = 1 / 16  # of the time since the round's first update
MAX_JOB_BYTES = 64 << 20  # of averages in one job, which holds them in memory
MAX_UNBATCHED_CHUNKS = 256  # with more, layers wait too: each manifest costs a bit for every file
NO_SEED = bytes(SEED_BYTES)  # of a copy, for which no owner is asked


def is_linear(terms: Terms, layout: Layout) -> bool:
    """Whether sums can check a swarm's averages.

    Sums of a single masked update would reveal it. And in a rounded average, a lead could hide any
    error behind a coarse scale. Of progressive averages, they can check the exact ones.
    """
    return is_mean(terms) and not layout.is_masked and layout.compression.can_be_exact


class Role(Enum):
    """What this peer does for a chunk of which it is to sign an average."""

    LEAD = "collects the updates"
    CHECKER = "checks an average by sums"
    RECOMPUTER = "computes an average again"
    COPIER = "copies an average"


@dataclass(slots=True)
class _Check:
    """The check of one average by sums.

    Attributes:
        seed: of the random factors; empty until the owners were asked.
        unanswered: the updates whose owners were asked and may still answer.
    """

    average: Average
    seed: bytes = b""
    asked_at: float = math.inf
    unanswered: set[UpdateId] = field(default_factory=set)
    sums: dict[UpdateId, bytes] = field(default_factory=dict)


@dataclass(slots=True)
class _Duty:
    """A chunk of which this peer is to sign an average.

    Attributes:
        since: when this peer has taken its role.
        needs: the updates and manifests of averages of which it needs this chunk.
        depths: to which it needs them.
        collector: decides these depths while it leads.
        task: what to compute, once all of those are here.
        failed: averages that did not pass the check.
        lacking: one of the members for whose exact file it waits while it leads.
    """

    role: Role | None = None
    since: float = 0.0
    needs: list[UpdateId] = field(default_factory=list)
    depths: Depths = field(default_factory=dict)
    collector: Collector | None = None
    task: ev.ChunkTask | None = None
    check: _Check | None = None
    failed: set[Average] = field(default_factory=set)
    lacking: PeerId | None = None

    @property
    def must_ask(self) -> bool:
        return self.check is not None and not self.check.seed


class Duties:
    """This peer's work for the others in one round.

    Attributes:
        is_stepwise: whether updates have layers, so that each file that arrives can change what a
            lead and its checker fetch.
    """

    def __init__(self, state: RoundState, secret: bytes) -> None:
        """``secret`` has the random bytes from which the seeds of checks are derived."""
        self._local = state.local
        self._state = state
        self._layout = layout = state.exchange.layout
        self._level = state.level
        self._is_linear = is_linear(state.exchange.terms, layout)
        self._is_masked = layout.is_masked
        self.is_stepwise = state.level is Level.GROUP and layout.num_layers > 0
        self._secret = secret
        self._duties: dict[int, _Duty] = {}
        self._done: set[int] = set()  # chunks that this peer has signed, or cannot average
        self._upcoming: set[int] = set()  # chunks that it will check once their leads have signed
        self._running: tuple[ev.ChunkTask, ...] = ()
        self._began_at = math.inf
        self._job_due = self._asking_due = math.inf

    @property
    def has_job(self) -> bool:
        """Whether a job is running."""
        return bool(self._running)

    def needs(self, chunk: int) -> list[tuple[UpdateId, int]]:
        """The files of updates and of averages that this peer needs for its work on a chunk."""
        duty, registry = self._duties.get(chunk), self._state.registry
        if duty is None:
            return self._layers_at_lead(chunk) if self._awaits_layers(chunk) else []
        return [
            (update, file)
            for update in duty.needs
            for file in registry[update].manifest.files(chunk, duty.depths.get(update, EXACT))
        ]

    def reads_updates(self, chunk: int) -> bool:
        """Whether a new update can change what this peer does for a chunk without an average."""
        return chunk in self._duties or self._awaits_layers(chunk)

    def is_still_collecting(self, chunk: int) -> bool:
        """Whether this peer leads a chunk, and lacks an update that it lacked at its last review.

        Other updates then need no review. So collecting takes linear time in the number of members.
        """
        duty, state = self._duties.get(chunk), self._state
        if duty is None or duty.lacking is None or state.tally.averages(chunk):
            return False
        known = state.registry.find(duty.lacking, state.round)
        if known is None:
            return not state.registry.has_equivocated(duty.lacking, state.round)
        return chunk not in known.held

    def is_affected_by(self, manifest: Manifest, file: int) -> bool:
        """Whether a file that has arrived can change what this peer does for its chunk.

        Of an update, only the first file can, and the one that completes the needed depth.
        """
        chunk = manifest.chunk_of(file)
        duty = self._duties.get(chunk)
        if manifest.has_averages:
            return True
        if duty is None or self.is_still_collecting(chunk):
            return False
        depth = duty.depths.get(manifest.update, EXACT)
        (first,) = manifest.files(chunk, manifest.offered_depths(chunk)[0])
        is_middle = file != first and manifest.update in duty.depths
        return not is_middle or self._state.holds(manifest.update, chunk, depth)

    def awaiting_layers(
        self, lead: PeerId, known: KnownUpdate, announced: Have | HeldChunks
    ) -> Iterable[int]:
        """The chunks that this peer will check, and of which their lead announces new layers."""
        if not (self.is_stepwise and self._upcoming) or known.manifest.has_averages:
            return ()
        files: Iterable[int] = announced.chunks
        if isinstance(announced, HeldChunks):  # has all its files, and not only the new ones
            files = Bitfield.from_bytes(announced.chunks, len(known.wanted)) - known.wanted
        chunks = self._upcoming.intersection(map(known.manifest.chunk_of, files))
        return (chunk for chunk in chunks if self._state.committees.of(chunk)[0] == lead)

    def _awaits_layers(self, chunk: int) -> bool:
        return self.is_stepwise and chunk in self._upcoming

    def _layers_at_lead(self, chunk: int) -> list[tuple[UpdateId, int]]:
        """The layers that a chunk's lead has announced, to have them when it signs."""
        state, lead = self._state, self._state.committees.of(chunk)[0]
        found = []
        for update in state.inputs(chunk).values():
            if announced := state.downloader.announced_by(lead, update):
                manifest = state.registry[update].manifest
                files = manifest.files(chunk, manifest.num_layers)
                found += [(update, k) for k in files if k in announced and manifest.entries[k].size]
        # A lead announces its own update in any case, also if it will average exact values.
        return found if any(state.registry.owner_of(update) != lead for update, _ in found) else []

    def mark_signed(self, chunks: Iterable[int]) -> None:
        """Record that this peer has signed averages, also before a restart. It signs no others."""
        self._done.update(chunks)

    # --- one chunk ---------------------------------------------------------------------------

    def review(self, chunk: int, now: float) -> None:
        """Decide again what to do for a chunk."""
        self._upcoming.discard(chunk)
        if not self._has_turn(chunk, now):
            self._duties.pop(chunk, None)
            return
        duty = self._duties.setdefault(chunk, _Duty())
        duty.depths = {}
        duty.lacking = None
        role, average, reason = self._choose_role(chunk, duty, now)
        self._become(role, chunk, duty, reason, now)
        if average is None:
            self._lead(chunk, duty, now)
        elif role is Role.CHECKER:
            self._check(chunk, duty, average, now)
        elif role is Role.COPIER:
            self._copy(chunk, duty, average)
        else:
            self._recompute(chunk, duty, average)
        if duty.needs:
            self._began_at = min(self._began_at, now)

    def give_up(self, chunk: int) -> None:
        """Stop working on a chunk that a seal has decided."""
        self._upcoming.discard(chunk)
        self._duties.pop(chunk, None)

    def _become(self, role: Role, chunk: int, duty: _Duty, reason: str, now: float) -> None:
        if role is not duty.role:
            duty.role = role
            duty.since = now
            self._state.log(chunk, f"{role.value}, because {reason}")

    def _has_turn(self, chunk: int, now: float) -> bool:
        """Whether this peer is the next to sign, or those before it have been silent for long."""
        state = self._state
        if chunk in self._done or self._local not in state.committees.of(chunk):
            return False
        averages, signers = state.averages(chunk), state.next_signers(chunk)
        if self._local not in signers or any(average.is_confirmed for average in averages):
            return False
        place = signers.index(self._local)
        if place == 1 and not averages:
            self._upcoming.add(chunk)
        return place == 0 or state.poll_grace_timer(state.tally.last_signer_at(chunk), place, now)

    def _choose_role(self, chunk: int, duty: _Duty, now: float) -> tuple[Role, Average | None, str]:
        """Return this peer's role in its turn, the average that it works on, and the reason."""
        state = self._state
        is_lead = state.committees.of(chunk)[0] == self._local
        usable = [each for each in state.averages(chunk) if self._is_usable(each, chunk, now)]
        usable.sort(key=lambda each: -len(each.sources))
        if not usable and is_lead:
            return Role.LEAD, None, "it is the lead"
        if not usable:
            return Role.LEAD, None, "the members before it have signed no usable average"
        if self._is_masked:
            return Role.COPIER, usable[0], "a masked sum cannot be checked"
        exact = [average for average in usable if self._is_linear and not average.depths]
        if unchecked := [average for average in exact if average not in duty.failed]:
            return Role.CHECKER, unchecked[0], f"{min(unchecked[0].signatures)} has signed it"
        reason = "it has failed the check by sums" if exact else "sums cannot check it"
        return Role.RECOMPUTER, usable[0], reason

    def _is_usable(self, average: Average, chunk: int, now: float) -> bool:
        """Whether an average is worth checking: it may be right, and what it needs can be had."""
        state = self._state
        if state.poll_grace_timer(average.seen_at, GIVE_UP_AFTER, now):
            return False
        if self._is_masked and not average.sources:
            return False  # a sum that one member could not open may be opened by another
        if not state.has_valid_sources(average, chunk):
            return False
        if not all(update in state.registry for update in average.sources):
            return True  # the other manifests are probably on the way
        contributors = {state.contributor_of(update, chunk) for update in average.sources}
        restarted = state.former_keys.successors(contributors, state.round)
        lacking = set(state.awaited()) - contributors - restarted
        # A masked chunk can be opened only once, so no better average could replace this one.
        if not self._is_masked and state.is_premature(average, chunk, lacking):
            return False
        larger = (e for e in state.averages(chunk) if len(e.sources) > len(average.sources))
        if not self._is_masked and self._would_displace(larger, chunk, set(average.sources)):
            return False
        if state.is_robust and 0 < len(contributors) <= len(lacking):
            return False  # the lead may have chosen them so that dishonest owners are most
        return self._can_be_checked(average, chunk)

    def _can_be_checked(self, average: Average, chunk: int) -> bool:
        """Whether a signer of an average, or other members, can still send all its sources."""
        state = self._state
        has_signer = any(signer in state.live for signer in average.signatures)
        return (has_signer and (self._is_masked or not state.exchange.has_losses)) or all(
            state.can_get(update, chunk, average.depths.get(update, EXACT))
            for update in average.sources
            if update in state.registry
        )

    def _check(self, chunk: int, duty: _Duty, average: Average, now: float) -> None:
        state = self._state
        copy = state.copy_of(average, chunk)
        duty.needs, duty.task = [copy], None
        if not all(update in state.registry for update in average.sources):
            duty.check = None
            return
        if duty.check is None or duty.check.average is not average:
            duty.check = _Check(average)
        check = duty.check
        if not check.seed:
            return
        if check.unanswered and state.poll_timer(state.after(check.asked_at, 1), now):
            check.unanswered.clear()
        check.unanswered = {update for update in check.unanswered if self._can_ask(update)}
        # In place of an owner that does not answer, this peer sums its chunk itself.
        duty.needs += [u for u in average.sources if u not in check.sums.keys() | check.unanswered]
        if not check.unanswered and all(state.holds(update, chunk) for update in duty.needs):
            sums_check = ev.SumsCheck(copy, average.blocks, check.seed, dict(check.sums))
            duty.task = ev.ChunkTask(chunk, self._sources(average.sources, chunk), sums_check)

    def _copy(self, chunk: int, duty: _Duty, average: Average) -> None:
        state = self._state
        copy = state.copy_of(average, chunk)
        duty.needs, duty.task, duty.check = [copy], None, _Check(average, NO_SEED)
        if state.holds(copy, chunk) and all(update in state.registry for update in average.sources):
            check = ev.SumsCheck(copy, average.blocks, NO_SEED, dict.fromkeys(average.sources, b""))
            sources = self._sources(average.sources, chunk)
            duty.task = ev.ChunkTask(chunk, sources, check, average.depths, average.file_depth)

    def _can_ask(self, update: UpdateId) -> bool:
        owner = self._state.registry[update].manifest.owner
        return owner in self._state.live and self._state.downloader.has_holder(owner)

    def _recompute(self, chunk: int, duty: _Duty, average: Average) -> None:
        duty.needs = [update for update in average.sources if update in self._state.registry]
        duty.task, duty.check, duty.depths = None, None, average.depths
        holds = self._state.holds
        if all(holds(u, chunk, average.depths.get(u, EXACT)) for u in average.sources):
            sources = self._sources(average.sources, chunk)
            duty.task = ev.ChunkTask(
                chunk, sources, None, average.depths, average.file_depth, average.blocks
            )

    def _lead(self, chunk: int, duty: _Duty, now: float) -> None:
        """Collect a chunk of all updates, and plan its average once all are here or time is up."""
        state = self._state
        updates = state.inputs(chunk)
        duty.needs = list(updates.values())
        duty.task = duty.check = None
        if len(state.live) == 1 and not updates and state.exchange.phase == "training":
            return  # an empty average would shut out even this peer's own update
        senders = (peer for peer in state.live if not state.exchange.has_lost(peer))
        awaited = {*state.awaited(), *(updates.keys() & senders)}
        known = [update for contributor, update in updates.items() if contributor in awaited]
        if duty.collector is None:
            duty.collector = (LayerCollector if self.is_stepwise else Collector)(state, chunk)
        depths, is_enough = duty.collector.review(known, now, has_all=len(known) == len(awaited))
        others = (update for update in duty.needs if update not in depths)
        duty.depths = {update: state.available_depth(update, chunk) for update in others} | depths
        ends_at = max(state.collect_end, state.after(duty.since, 1))
        if is_enough or state.poll_timer(ends_at, now):
            here, file_depth = duty.collector.choose_depths(state.without_repeats(updates, chunk))
            may_get_more = not is_enough or state.exchange.pace.awaits_absent
            if may_get_more and self._is_too_few_to_open(len(here)):
                return  # a member signs only once, so an empty average would give the chunk up
            is_stand_in = state.committees.of(chunk)[0] != self._local
            if is_stand_in and not is_enough:
                has_most = 2 * len(here) > len(known)
                if not has_most or self._would_displace(state.averages(chunk), chunk, here.keys()):
                    return
            depths = {update: depth for update, depth in here.items() if depth != EXACT}
            duty.task = ev.ChunkTask(chunk, self._sources(here, chunk), None, depths, file_depth)
        elif self._level is Level.GROUP and not self.is_stepwise:
            here_of = {peer for peer, update in updates.items() if state.holds(update, chunk)}
            lacking = (peer for peer in state.awaited_members() if peer not in here_of)
            duty.lacking = next(lacking, None)

    def _is_too_few_to_open(self, updates: int) -> bool:
        """Whether the updates are masked, and too few for a secure sum."""
        terms = self._state.exchange.terms
        return self._is_masked and updates < terms.least_updates()

    def _would_displace(self, averages: Iterable[Average], chunk: int, own: Set[UpdateId]) -> bool:
        """Whether an average of the ``own`` updates lacks a live member that one of these has.

        Confirmed averages win, so a peer must not sign that. Only a signer's own update may be
        missing, since that signer may be withholding its files.
        """
        state = self._state
        lacking = (
            state.registry.owner_of(update)
            for average in averages
            for update in set(average.sources) - own
            if state.contributor_of(update, chunk) is not None
            and state.registry.owner_of(update) not in average.signatures
        )
        return not state.live.keys().isdisjoint(lacking)

    def _sources(self, updates: Iterable[UpdateId], chunk: int) -> tuple[ChunkSource, ...]:
        """The updates with their weights, in the order in which all members sum them."""
        manifests = (self._state.registry[update].manifest for update in updates)
        return tuple(sorted((m.owner, m.update, self._state.weight(m, chunk)) for m in manifests))

    # --- batches of chunks -------------------------------------------------------------------

    def take_requests(self, now: float) -> tuple[list[ev.ToHolder], list[int]]:
        """Return the requests for owners' sums that are due, and the chunks to ``review`` again.

        Requests wait for chunks that other leads will sign soon, so that they share one message.
        """
        checks = {k: duty.check for k, duty in self._duties.items() if duty.check and duty.must_ask}
        self._asking_due = self._batch_due(self._asking_due, now) if checks else math.inf
        if not checks or (self._upcoming and now < self._asking_due):
            return [], []
        self._asking_due = math.inf
        # Each batch gets a new seed, which a lead cannot predict from earlier ones.
        self._secret = hashlib.sha256(b"next" + self._secret).digest()
        seed = hashlib.sha256(b"seed" + self._secret).digest()[:SEED_BYTES]
        asked: dict[UpdateId, list[int]] = {}
        for chunk, check in sorted(checks.items()):
            check.seed, check.asked_at = seed, now
            for update in check.average.sources:
                if not self._state.holds(update, chunk) and self._can_ask(update):
                    check.unanswered.add(update)
                    asked.setdefault(update, []).append(chunk)
        registry = self._state.registry
        requests = [
            ev.ToHolder(registry[update].manifest.owner, GetSums(update, seed, tuple(chunks)))
            for update, chunks in asked.items()
        ]
        return requests, list(checks)

    def add_sums(self, peer: PeerId, sums: Sums) -> list[int]:
        """Record an owner's answer, and return the chunks to review."""
        update = UpdateId(sums.update)
        if self._state.registry.owner_of(update) != peer:
            return []
        answered = []
        for chunk, duty in self._duties.items():
            check = duty.check
            if check is not None and check.seed == sums.seed and update in check.unanswered:
                check.unanswered.discard(update)
                if chunk in sums.values:
                    check.sums[update] = sums.values[chunk]
                if chunk not in sums.values or not check.unanswered:  # else it only goes on waiting
                    answered.append(chunk)
        return answered

    def take_job(self, now: float) -> ev.AverageChunks | None:
        """Start a job for the chunks that are ready, if it is time and none is running."""
        ready = [duty.task for duty in self._duties.values() if duty.task is not None]
        if self._running or not ready:
            self._job_due = math.inf
            return None
        self._job_due = self._batch_due(self._job_due, now)
        tasks = []
        size = 0
        for task in ready:
            if size < MAX_JOB_BYTES:
                tasks.append(task)
                size += self._layout.chunks[task.chunk].payload_bytes
        if size < MAX_JOB_BYTES and now < self._job_due and self._expects_more(ready):
            return None
        self._running, self._job_due = tuple(tasks), math.inf
        return ev.AverageChunks(self._state.round, self._running, self._level)

    def _expects_more(self, ready: list[ev.ChunkTask]) -> bool:
        """Whether a job should wait for more chunks of its kind: to average, or else to check."""
        if self.is_stepwise and len(self._layout.chunks) <= MAX_UNBATCHED_CHUNKS:
            return False  # decoding takes longer than another manifest
        unready = [duty for duty in self._duties.values() if duty.task is None]
        if any(task.check is None for task in ready):
            return any(duty.check is None for duty in unready)
        return bool(self._upcoming) or any(duty.check is not None for duty in unready)

    def _batch_due(self, due: float, now: float) -> float:
        """Return when a batch stops waiting: ``due``, or a new time if the batch begins now."""
        state, elapsed = self._state, max(0.0, now - self._began_at)
        for_members = min(BATCH_SECONDS_PER_MEMBER * len(state.live), state.grace_period / 2)
        return min(due, now + max(MIN_BATCH_SECONDS, for_members, BATCH_SHARE * elapsed))

    def finish_job(self) -> list[int]:
        """Record that the job is over, and return the chunks to ``review`` again.

        Call ``mark_signed`` first. Every check of the job is noted as failed, which matters only
        for the chunks that were not signed: their averages are then recomputed.
        """
        tasks, self._running = self._running, ()
        for task in tasks:
            duty = self._duties.get(task.chunk)
            if task.check is None:
                self._done.add(task.chunk)
            elif duty is not None and duty.check is not None and duty.check.seed == task.check.seed:
                duty.failed.add(duty.check.average)
        return [task.chunk for task in tasks]

    def next_wakeup(self) -> float:
        """When to call ``take_requests`` and ``take_job`` again; infinite for never."""
        return min(self._job_due, self._asking_due)


class DelegateDuties(Duties):
    """This peer's work as a delegate in one round: to sign copies of its group's averages.

    Args:
        state: of the group.
        is_delegate: whether this peer is the group's delegate for a chunk.
    """

    def __init__(self, state: RoundState, is_delegate: Callable[[int], bool]) -> None:
        super().__init__(state, secret=b"")
        self._level = Level.COPY
        self.is_stepwise = False
        self._is_delegate = is_delegate

    def review(self, chunk: int, now: float) -> None:
        """Decide again what to do for a chunk."""
        if chunk in self._done or not self._is_delegate(chunk):
            self._duties.pop(chunk, None)
            return
        duty = self._duties[chunk] = _Duty()
        average = self._state.choose(chunk, now)
        if average is None or not average.sources:
            return
        self._copy(chunk, duty, average)
        # A signer may be alive and still not send its copy.
        if duty.task is None and self._state.poll_grace_timer(average.seen_at, 1, now):
            duty.needs = list(average.signatures.values())

    def _expects_more(self, ready: list[ev.ChunkTask]) -> bool:
        return len(ready) < len(self._duties)

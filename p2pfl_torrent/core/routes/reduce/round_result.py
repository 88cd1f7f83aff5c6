"""Keeps track of the averages that go into this peer's model, and of what they contain."""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping

from p2pfl_torrent.core.exchange.round_closing import RoundProgress, named_contribution
from p2pfl_torrent.core.exchange.route import RoundOutcome
from p2pfl_torrent.core.model.chunk_values import ChunkSource
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.reduce.round_state import RoundState
from p2pfl_torrent.core.routes.reduce.tally import Average
from p2pfl_torrent.core.seals.seal import NamedUpdate, SignedSeal, name_update
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Depths
from p2pfl_torrent.core.user_events import AverageRejected

STALLED_AFTER = 0.5  # grace periods in which no average has arrived
MANIFEST_PATIENCE = 0.5  # grace periods
DISPUTED = "this peer got another result from the same updates, and no third member has decided"
WRONG_COPY = "as a delegate it passed on another average than its group's"


class RoundResult:
    """The chosen average of each chunk: the one that the seal names, or that this peer would name.

    Args:
        state: about the averages that a seal may name.
        group: about the updates in them. Without groups, both are the same.

    Attributes:
        fault: why the seal is invalid; empty if it is not.
        reviewed_at: when it may last have changed.
        fetch_seconds: the time in which any chosen average was missing.
        has_requests: whether requests for manifests are queued, but not sent yet.
    """

    def __init__(self, state: RoundState, group: RoundState) -> None:
        self._state = state
        self._group = group
        self._layout = state.exchange.layout
        self._signed: SignedSeal | None = None
        self._named: Mapping[int, bytes] = {}  # the manifest of each chunk in the seal
        self._named_updates: set[UpdateId] = set()
        self._has_given_up = False  # whether a seal of this round has led nowhere
        self._chosen: dict[int, Average] = {}
        self._final: set[int] = set()  # chunks that await no signature and no manifest
        self._missing: set[int] = set()  # chunks whose chosen average is not here yet
        self._here: dict[int, tuple[Average, UpdateId]] = {}  # each with the manifest of its file
        self._unchecked: dict[int, tuple[Average, UpdateId]] = {}  # here, but not chosen yet
        self._stalled: set[int] = set()  # missing chunks that are fetched from all signers
        self._progress_at = -math.inf  # when an average was last chosen, or has arrived
        self._sought: set[UpdateId] = set()
        self.fault = ""
        self.has_requests = False
        self.reviewed_at = 0.0
        self.fetch_seconds = 0.0

    def follow(self, signed: SignedSeal | None) -> None:
        """Take the averages of a seal from now on, or of none. Then review all chunks."""
        self._has_given_up |= signed is None
        self._signed = signed
        self.fault = ""
        self._final.clear()
        self._named = {} if signed is None else signed.seal.named_averages()
        updates = () if signed is None else signed.seal.updates
        self._named_updates = {UpdateId(each.update) for each in updates if each.update}
        if signed is not None:
            self._sought.clear()
            holders = signed.decider, *self._state.exchange.live
            for manifest in (*map(UpdateId, signed.seal.manifests), *sorted(self._named_updates)):
                self._seek(manifest, holders)

    def discard(self) -> None:
        """Take no average, because this peer has missed the round."""
        self.follow(None)
        self._chosen.clear()
        self._missing.clear()
        self._here.clear()
        self._unchecked.clear()

    def is_sealed(self, chunk: int) -> bool:
        """Whether the seal has decided a chunk, so that nobody needs to work on it."""
        return self._signed is not None and chunk in self._final

    def review(self, chunk: int, now: float) -> list[UpdateId]:
        """Choose a chunk's average again. Returns the manifests by which to fetch it."""
        state = self._state
        was_missing = chunk in self._missing
        self.fetch_seconds += now - self.reviewed_at if self._missing else 0.0
        self.reviewed_at = now
        self._chosen.pop(chunk, None)
        self._here.pop(chunk, None)
        self._unchecked.pop(chunk, None)
        self._missing.discard(chunk)
        self._final.discard(chunk)
        if self._signed is not None and chunk not in self._named:
            self._final.add(chunk)
            return []
        average = state.choose(chunk, now) if self._signed is None else self._sealed(chunk, now)
        if average is None:
            self._note_unchecked(chunk)
            return self._while_checked(chunk)
        copy = state.copy_of(average, chunk)
        is_here = state.holds(copy, chunk) or not average.sources  # nobody reads that of nothing
        if was_missing == is_here:
            self._progress_at = now
        self._chosen[chunk] = average
        if self._has_sources(average, chunk, now) and self._is_final(average, chunk, is_here, now):
            self._final.add(chunk)
        if is_here:
            self._here[chunk] = average, copy
            return []
        self._missing.add(chunk)
        # A signer may be alive and still not send its copy.
        if state.poll_timer(state.after(self._progress_at, STALLED_AFTER), now):
            self._stalled.add(chunk)
        return list(average.signatures.values()) if chunk in self._stalled else [copy]

    def _sealed(self, chunk: int, now: float) -> Average | None:
        """Return the average that the seal names; None if its manifest is missing or invalid."""
        state = self._state
        known = state.registry.get(UpdateId(self._named[chunk]))
        if known is None:
            return None
        manifest = known.manifest
        origin = manifest.round, manifest.header.base_hash, manifest.level
        is_of_round = origin == (state.round, state.exchange.start, state.level)
        if not is_of_round or chunk not in manifest.sources:
            self.fault = "the seal names an average that does not belong to it"
            return None
        average = state.tally.find(manifest, chunk, now)
        confirmed = [each for each in state.tally.averages(chunk) if each.is_confirmed]
        if average.is_confirmed or not confirmed:
            return average
        if any(map(average.has_inputs_of, confirmed)):
            self.fault = "the seal names an average for which two members have got another result"
        elif not self._may_follow_unconfirmed(chunk, now):
            self.fault = "the seal passes over a confirmed average before the deadline"
        return average

    def _is_final(self, average: Average, chunk: int, is_here: bool, now: float) -> bool:
        """Whether an average awaits no further signature."""
        if average.is_confirmed:
            return True
        if self._signed is None:
            return is_here and not self._state.next_signers(chunk)
        return self._may_follow_unconfirmed(chunk, now)

    def _may_follow_unconfirmed(self, chunk: int, now: float) -> bool:
        """Whether this peer would name an average with one signature, or half have gone on.

        Otherwise a decider could save its own average from being checked.
        """
        state = self._state
        assert self._signed is not None
        if self._signed.decider == state.local or state.may_take_unconfirmed(chunk, now):
            return True
        members = state.exchange.live
        return 2 * len(state.registry.publishers(state.round + 1) & members.keys()) >= len(members)

    # --- for this peer's own seal ------------------------------------------------------------

    def _nameable(self) -> dict[int, Average]:
        """Return the chosen averages, except those that a single signer may be withholding."""
        return {
            chunk: average
            for chunk, average in self._chosen.items()
            if average.is_confirmed or chunk in self._here or not self._has_given_up
            if average.sources
        }

    def name_averages(self) -> list[bytes]:
        """Return the averages, as ``make_seal`` takes them."""
        named = {chunk: min(each.signatures.values()) for chunk, each in self._nameable().items()}
        return [named.get(chunk, b"") for chunk in range(len(self._layout.chunks))]

    def name_updates(self) -> list[NamedUpdate]:
        """Return the updates in those averages.

        If there are none, all updates are named without a chunk. The members of a fork may be too
        few for an average, and the seal must still show which side has more of them.
        """
        state = self._state
        averages = self._nameable()
        counted = self._counted(averages)
        updates = filter(None, map(state.update_of, state.registry.publishers(state.round)))
        size = len(self._layout.chunks)
        return [
            name_update(each.owner, each.update, Bitfield.from_indices(size, counted[each.update]))
            for each in updates
            if counted[each.update] or not averages
        ]

    # --- what is here ------------------------------------------------------------------------

    def log_choices(self) -> None:
        """Log which average this peer takes of each chunk, as the round closes."""
        state = self._state
        for chunk in range(len(self._layout.chunks)):
            known = state.averages(chunk)
            if chunk in self._here:
                average, _ = self._here[chunk]
                reason = "" if average.is_confirmed else ", although it is not confirmed"
                text = f"takes {average.describe()}{reason}"
            else:
                text = "takes no average, because no seal names one"
            state.log(chunk, f"{text}; averages known: {len(known)}")

    def _note_unchecked(self, chunk: int) -> None:
        state = self._state
        averages = state.averages(chunk)
        if len(averages) == 1:
            for copy in averages[0].signatures.values():
                if state.holds(copy, chunk):
                    self._unchecked[chunk] = averages[0], copy

    def _while_checked(self, chunk: int) -> list[UpdateId]:
        """Return a chunk's only average, to fetch it while it is checked.

        That delays the checker's own download, so it is not done with a deadline.
        """
        state, averages = self._state, self._state.averages(chunk)
        if len(averages) != 1 or state.exchange.round_terms.is_set("exchange_timeout"):
            return []
        is_checker = state.local in state.next_signers(chunk)[:1]  # its duty says what it needs
        return [] if is_checker or not averages[0].sources else [state.copy_of(averages[0], chunk)]

    def _has_sources(self, average: Average, chunk: int, now: float) -> bool:
        """Request the missing manifests of an average, and return whether to wait no longer."""
        state = self._state
        unknown = self._unknown_sources(average, chunk)
        for source in unknown:
            self._seek(source, self._holders_of_sources(average))
        until = average.seen_at + MANIFEST_PATIENCE * state.grace_period
        return not unknown or state.poll_timer(until, now)

    def _seek(self, manifest: UpdateId, holders: Collection[PeerId]) -> None:
        if manifest not in self._sought and manifest not in self._state.registry:
            self._sought.add(manifest)
            self.has_requests = True
            self._state.downloader.seek_manifest(manifest, self._state.round, holders)

    def _unknown_sources(self, average: Average, chunk: int) -> list[UpdateId]:
        """The missing manifests of an average, if one may be that of an awaited member.

        Others may never be accepted, such as the second one of an owner. A seal names those that
        are needed.
        """
        if self._signed is not None:
            return []
        state, registry = self._state, self._state.registry
        unknown = [source for source in average.sources if source not in registry]
        if unknown and all(registry.find(peer, state.round) for peer in state.awaited_members()):
            return []
        return unknown

    def _holders_of_sources(self, average: Average) -> Collection[PeerId]:
        return average.signatures

    @property
    def is_final(self) -> bool:
        """Whether no chunk awaits a signature or a manifest. Files may still be missing."""
        return len(self._final) == len(self._layout.chunks)

    @property
    def is_complete(self) -> bool:
        """Whether all that the seal names is here."""
        return self._signed is not None and self.is_final and not (self.lacks_files or self.fault)

    @property
    def lacks_files(self) -> bool:
        """Whether a file or a manifest that the seal names is missing."""
        if len(self._here) < len(self._named):
            return True
        return not all(update in self._state.registry for update in self._named_updates)

    @property
    def has_senders(self) -> bool:
        """Whether the missing averages are known, and a member can send each."""
        state = self._state
        return len(self._chosen) == len(self._named) and all(
            any(state.can_get(copy, chunk) for copy in self._chosen[chunk].signatures.values())
            for chunk in self._missing
        )

    @property
    def is_beyond_repair(self) -> bool:
        """Whether all averages that are missing were lost, and no member is left to sign others."""
        state = self._state
        missing = set(range(len(self._layout.chunks))) - self._final
        return not any(state.averages(chunk) or state.next_signers(chunk) for chunk in missing)

    def num_exact(self) -> int:
        """The number of averages that are here, and have only exact values."""
        return sum(not average.depths for average, _ in self._here.values())

    def size(self) -> int:
        """Return the bytes of the averages that are here."""
        registry, here = self._state.registry, self._here.items()
        return sum(registry[copy].manifest.entries[chunk].size for chunk, (_, copy) in here)

    def progress(self) -> RoundProgress:
        """Measure the round by its averages. It waits for members that some of them lack."""
        chunks, registry = self._layout.chunks, self._state.registry
        in_chosen = self._counted(self._chosen).items()
        counted = {registry.owner_of(update): set(found) for update, found in in_chosen}
        former_keys = self._state.former_keys
        for member in former_keys.successors(counted, self._state.round):
            for key in former_keys.of(member, self._state.round):
                counted.setdefault(member, set()).update(counted.get(key, ()))
        needed = max(1, len(self._chosen))
        lacking = (
            peer for peer in self._group.awaited_members() if len(counted.get(peer, ())) < needed
        )
        return RoundProgress(
            waiting_for=tuple(sorted(lacking)),
            unannounced=len(self._chosen) < len(chunks),
            has_missing=not self.is_complete,
            bytes_verified=sum(chunks[chunk].payload_bytes for chunk in self._here),
            bytes_announced=self._layout.spec.nbytes,
            bytes_available=sum(chunks[chunk].payload_bytes for chunk in self._missing),
            viable=len(self._here) == len(chunks),
        )

    def awaited_signers(self) -> set[PeerId]:
        """Return the members whose turn it is to sign an average, or to send one."""
        awaited: set[PeerId] = set()
        for chunk in self._missing | (set(range(len(self._layout.chunks))) - self._final):
            if chunk in self._missing:
                awaited.update(self._state.tally.signers(chunk))
            else:
                awaited.update(self._state.next_signers(chunk)[:1])
        return awaited

    def lacks_nothing(self) -> bool:
        """Whether every chunk has an average with the updates of all members."""
        return len(self._chosen) == len(self._layout.chunks) and not self.progress().waiting_for

    def _updates_in(self, average: Average, chunk: int) -> tuple[tuple[UpdateId, ...], Depths]:
        return average.sources, average.depths

    def _counted(self, averages: Mapping[int, Average]) -> defaultdict[UpdateId, dict[int, int]]:
        """For each update, the chunks that are in some averages, with their depths."""
        counted: defaultdict[UpdateId, dict[int, int]] = defaultdict(dict)
        for chunk, average in sorted(averages.items()):
            updates, depths = self._updates_in(average, chunk)
            for update in updates:
                counted[update][chunk] = depths.get(update, EXACT)
        return counted

    def arrived_averages(self) -> dict[int, ChunkSource]:
        """Return the averages that are here, and are chosen or have no rival yet."""
        return self._files(self._unchecked | self._here)

    def _files(self, averages: Mapping[int, tuple[Average, UpdateId]]) -> dict[int, ChunkSource]:
        registry = self._state.registry
        return {
            chunk: (registry[copy].manifest.owner, copy, 1.0)
            for chunk, (average, copy) in sorted(averages.items())
            if average.sources
        }

    def outcome(self) -> RoundOutcome:
        """Return the averages that are here, and what each update contributes to them."""
        registry = self._state.registry
        size = len(self._layout.chunks)
        counted = self._counted(self._chosen)
        updates = filter(None, map(registry.get, filter(self._is_listed, counted)))
        manifests = sorted((known.manifest for known in updates), key=lambda each: each.owner)
        averages = self._files(self._here)
        dead = self._state.exchange.dead
        return RoundOutcome(
            tuple(
                named_contribution(m, counted[m.update], size, registry, dead) for m in manifests
            ),
            seal=self._signed if self.is_complete else None,
            averages=averages,
            unconfirmed=sum(not self._chosen[chunk].is_confirmed for chunk in averages),
        )

    def _is_listed(self, update: UpdateId) -> bool:
        """Whether an update is among the contributions, which all peers must agree on."""
        return update in self._named_updates

    def rejections(self) -> list[AverageRejected]:
        """One event for each member that was outvoted, and each reason."""
        outvoted = Counter(
            found
            for chunk, (average, _) in self._here.items()
            for found in self._misbehaviour(average, chunk)
        )
        return [
            AverageRejected(
                member, self._state.round, chunks, reason, used=reason in (DISPUTED, WRONG_COPY)
            )
            for (member, reason), chunks in sorted(outvoted.items())
        ]

    def _misbehaviour(self, average: Average, chunk: int) -> Iterator[tuple[PeerId, str]]:
        state = self._state
        if average.is_confirmed:
            yield from state.outvoted(chunk, average)
        elif state.is_refuted(average, chunk):
            yield from ((signer, DISPUTED) for signer in average.signatures)

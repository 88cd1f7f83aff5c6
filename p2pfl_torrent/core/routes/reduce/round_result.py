"""Keeps track of the averages that go into this peer's model, and of what they contain."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator

from p2pfl_torrent.core.exchange.exchange_events import Contribution
from p2pfl_torrent.core.exchange.round_closing import RoundProgress
from p2pfl_torrent.core.model.chunk_values import ChunkSource
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.reduce.round_state import RoundState
from p2pfl_torrent.core.routes.reduce.tally import Average
from p2pfl_torrent.core.transfer.manifest import Depths, UpdateId
from p2pfl_torrent.core.user_events import AverageRejected

STALLED_AFTER = 0.5  # grace periods in which no average has arrived
MANIFEST_PATIENCE = 0.5  # grace periods


class RoundResult:
    """The chosen average of each chunk, as far as there is one.

    Attributes:
        reviewed_at: when it may last have changed.
        progress_at: when an average was last chosen, or has arrived.
        fetch_seconds: the time in which any chosen average was missing.
        has_requests: whether requests for manifests are queued, but not sent yet.
    """

    def __init__(self, state: RoundState, layout: Layout) -> None:
        self._state = state
        self._layout = layout
        self.progress_at = -math.inf
        self._missing: set[int] = set()  # chunks whose chosen average is not here yet
        self._here: dict[int, tuple[Average, UpdateId]] = {}  # each with the manifest of its file
        self._stalled: set[int] = set()  # missing chunks that are fetched from all signers
        self._final: set[int] = set()  # chunks that are here, and await no other signature
        self._sought: set[UpdateId] = set()
        self.has_requests = False
        self.reviewed_at = 0.0
        self.fetch_seconds = 0.0

    def review(self, chunk: int, now: float) -> list[UpdateId]:
        """Choose a chunk's average again. Returns the manifests by which to fetch it."""
        state, was_missing = self._state, chunk in self._missing
        self.fetch_seconds += now - self.reviewed_at if self._missing else 0.0
        self.reviewed_at = now
        self._here.pop(chunk, None)
        self._missing.discard(chunk)
        self._final.discard(chunk)
        average = state.choose(chunk, now)
        if average is None:
            return self._while_checked(chunk)
        copy = state.copy_of(average, chunk)
        is_here = state.holds(copy, chunk) or not average.sources  # nobody reads that of nothing
        if was_missing == is_here:
            self.progress_at = now
        if is_here:
            self._here[chunk] = average, copy
            if self._is_final(average, chunk, now):
                self._final.add(chunk)
            return []
        self._missing.add(chunk)
        # A signer may be alive and still not send its copy.
        if state.poll_timer(state.after(self.progress_at, STALLED_AFTER), now):
            self._stalled.add(chunk)
        return list(average.signatures.values()) if chunk in self._stalled else [copy]

    def replace_missing_by_own(self) -> None:
        """Take this peer's own average of each chunk whose chosen average has not arrived."""
        state = self._state
        for chunk in sorted(self._missing):
            for average in state.averages(chunk):
                own = average.signatures.get(state.local)
                if own is not None and average.sources and state.holds(own, chunk):
                    self._here[chunk] = average, own
                    self._missing.discard(chunk)

    def log_choices(self) -> None:
        """Log which average this peer takes of each chunk, as the round closes."""
        state = self._state
        for chunk in range(len(self._layout.chunks)):
            known = state.averages(chunk)
            if chunk in self._here:
                average, _ = self._here[chunk]
                reason = "it is confirmed" if average.is_confirmed else "none is confirmed"
                text = f"takes {average.describe()}, because {reason}"
            elif chunk in self._missing:
                text = "takes no average, because the chosen one has not arrived"
            else:
                text = "takes no average, because it knows no credible one"
            state.log(chunk, f"{text}; averages known: {len(known)}")

    def _while_checked(self, chunk: int) -> list[UpdateId]:
        """Return a chunk's only average, to fetch it while it is checked.

        That delays the checker's own download, so it is not done with a deadline.
        """
        state, averages = self._state, self._state.averages(chunk)
        if len(averages) != 1 or state.exchange.round_terms.is_set("exchange_timeout"):
            return []
        is_checker = state.local in state.next_signers(chunk)[:1]  # its duty says what it needs
        return [] if is_checker or not averages[0].sources else [state.copy_of(averages[0], chunk)]

    def _is_final(self, average: Average, chunk: int, now: float) -> bool:
        """Whether an average awaits no signature and no manifest. Requests missing manifests."""
        state, unknown = self._state, self._unknown_sources(average, chunk)
        for source in unknown:
            if source not in self._sought:
                self._sought.add(source)
                self.has_requests = True
                holders = self._holders_of_sources(average)
                state.downloader.seek_manifest(source, state.round, holders)
        until = average.seen_at + MANIFEST_PATIENCE * state.grace_period
        if unknown and not state.poll_timer(until, now):
            return False
        return state.is_final(average, chunk)

    def _unknown_sources(self, average: Average, chunk: int) -> list[UpdateId]:
        """The missing manifests of an average, if one may be that of an awaited member.

        Others may never be accepted, such as the second one of an owner.
        """
        state, registry = self._state, self._state.registry
        unknown = [source for source in average.sources if source not in registry]
        if unknown and all(registry.find(peer, state.round) for peer in state.awaited_members()):
            return []
        return unknown

    def _holders_of_sources(self, average: Average) -> Collection[PeerId]:
        return average.signatures

    @property
    def is_complete(self) -> bool:
        """Whether the averages of all chunks are here, and final."""
        return len(self._final) == len(self._layout.chunks)

    @property
    def is_beyond_repair(self) -> bool:
        """Whether all averages that are missing were lost, and no member is left to sign others."""
        state = self._state
        missing = set(range(len(self._layout.chunks))) - self._final
        return not any(state.averages(chunk) or state.next_signers(chunk) for chunk in missing)

    @property
    def lacks_only_forfeited(self) -> bool:
        """Whether all averages that are missing are this peer's own, and too late to be of use."""
        missing = set(range(len(self._layout.chunks))) - self._final
        return all(map(self._state.is_forfeited, missing))

    @property
    def is_downloading(self) -> bool:
        """Whether an average is chosen, but not here yet."""
        return bool(self._missing)

    @property
    def lacks_confirmed(self) -> bool:
        """Whether such an average is confirmed, so that other members have it in their models."""
        return any(each.is_confirmed for k in self._missing for each in self._state.averages(k))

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
        counted = {registry.owner_of(u): set(found) for u, found in self._counted().items()}
        former_keys = self._state.former_keys
        for member in former_keys.successors(counted, self._state.round):
            for key in former_keys.of(member, self._state.round):
                counted.setdefault(member, set()).update(counted.get(key, ()))
        needed = max(1, len(self._here))
        lacking = (peer for peer in self._awaited_members() if len(counted.get(peer, ())) < needed)
        return RoundProgress(
            waiting_for=tuple(sorted(lacking)),
            unannounced=len(self._here) + len(self._missing) < len(chunks),
            has_missing=not self.is_complete,
            bytes_verified=sum(chunks[chunk].payload_bytes for chunk in self._here),
            bytes_announced=self._layout.spec.nbytes,
            bytes_available=sum(chunks[chunk].payload_bytes for chunk in self._missing),
            viable=self.is_complete,
        )

    def awaited_signers(self) -> set[PeerId]:
        """Return the members whose turn it is to sign an average, or to send one."""
        awaited: set[PeerId] = set()
        for chunk in set(range(len(self._layout.chunks))) - self._final:
            if chunk in self._missing:
                awaited.update(self._state.tally.signers(chunk))
            else:
                awaited.update(self._state.next_signers(chunk)[:1])
        return awaited

    def lacks_nothing(self) -> bool:
        """Whether the averages that are here have the updates of all members."""
        return not self.progress().waiting_for

    def _awaited_members(self) -> list[PeerId]:
        return self._state.awaited_members()

    def _updates_in(self, average: Average, chunk: int) -> tuple[tuple[UpdateId, ...], Depths]:
        return average.sources, average.depths

    def _counted(self) -> dict[UpdateId, dict[int, int]]:
        """For each update, the chunks that are in the averages that are here, with their depths."""
        counted: defaultdict[UpdateId, dict[int, int]] = defaultdict(dict)
        for chunk, (average, _) in sorted(self._here.items()):
            updates, depths = self._updates_in(average, chunk)
            for update in updates:
                counted[update][chunk] = depths.get(update, EXACT)
        return counted

    def contributions(self, dead: Collection[PeerId]) -> tuple[Contribution, ...]:
        """What each update contributes to the averages that are here, ordered by owner."""
        registry, everything = self._state.registry, tuple(range(len(self._layout.chunks)))
        counted = self._counted()
        result = []
        for owner in sorted(registry.publishers(self._state.round)):
            known = registry.find(owner, self._state.round)
            if known is None or known.manifest.update not in counted:
                continue
            depths = counted[known.manifest.update]
            chunks = tuple(depths)
            critical = registry.top_ranked(known.manifest, everything)
            partial = "dead" if owner in dead else "partial"
            result.append(
                Contribution(
                    manifest=known.manifest,
                    weight=float(known.manifest.header.num_samples),
                    chunks=chunks,
                    substitutes={},
                    status="complete" if chunks == everything else partial,
                    critical_completeness=len(critical.intersection(chunks)) / len(critical),
                    wanted=everything,
                    depths={chunk: depth for chunk, depth in depths.items() if depth != EXACT},
                )
            )
        return tuple(result)

    def sources(self) -> dict[int, ChunkSource]:
        """For each chunk with an average of any updates, where it is stored."""
        registry = self._state.registry
        return {
            chunk: (registry[copy].manifest.owner, copy, 1.0)
            for chunk, (average, copy) in sorted(self._here.items())
            if average.sources
        }

    def undecided(self) -> frozenset[int]:
        """The chunks of which the manifests do not show whether this peer's update has counted."""
        return frozenset()

    def num_unconfirmed(self) -> int:
        """The number of averages that are used although only one member has signed them."""
        return sum(bool(each.sources) and not each.is_confirmed for each, _ in self._here.values())

    def rejections(self) -> list[AverageRejected]:
        """One event for each member that was outvoted, and each reason."""
        outvoted = Counter(
            found
            for chunk, (average, _) in self._here.items()
            for found in self._misbehaviour(average, chunk)
        )
        return [
            AverageRejected(member, self._state.round, chunks, reason)
            for (member, reason), chunks in sorted(outvoted.items())
        ]

    def _misbehaviour(self, average: Average, chunk: int) -> Iterator[tuple[PeerId, str]]:
        if average.is_confirmed:
            yield from self._state.outvoted(chunk, average)

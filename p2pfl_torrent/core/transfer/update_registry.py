"""The registry of all updates that a peer knows, with what it holds and has merged of each.

An update is merged into at most one aggregate: that of the round in which it is complete, or whose
deadline passes. An owner that signs two manifests for one round equivocates. Its updates of that
round are then excluded.
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Manifest, SignedHeader


@dataclass(slots=True)
class KnownUpdate:
    """An update whose manifest is known, and what this peer holds of it.

    Attributes:
        held: the chunks that are here and verified.
        wanted: the chunks that this peer downloads, as its exchange mode decides.
        bytes_wanted: size of the wanted chunks.
        num_missing: number of wanted chunks that are missing.
        critical_chunks: the wanted chunks with the highest ranks. The genesis sets their share.
        num_critical_missing: number of critical chunks that are missing.
        merged_in: round into whose aggregate this peer merged the update; None if not merged yet.
        seen_at: when the manifest arrived, or was signed here; -inf if that was before a restart.
        arrived_late: the manifest arrived after its round was over here.
        reported_dropped: the update was reported as too old to be merged.
        has_files: False once its files are deleted, and only the manifest is kept.
    """

    manifest: Manifest
    held: Bitfield
    wanted: Bitfield
    bytes_wanted: int = 0
    num_missing: int = 0
    critical_chunks: frozenset[int] = frozenset()
    num_critical_missing: int = 0
    merged_in: int | None = None
    seen_at: float = -math.inf
    arrived_late: bool = False
    reported_dropped: bool = False
    has_files: bool = True

    @property
    def is_complete(self) -> bool:
        """Whether all wanted chunks are here."""
        return not self.num_missing

    @property
    def critical_completeness(self) -> float:
        """Share of the critical chunks that are here, from 0 to 1."""
        total = len(self.critical_chunks)
        return (total - self.num_critical_missing) / total if total else 1.0

    def change_wanted(self, added: Iterable[int], removed: Iterable[int]) -> None:
        """Change a few wanted chunks without visiting all, for a route without critical chunks."""
        entries = self.manifest.entries
        for chunk in added:
            if self.wanted.add(chunk):
                self.bytes_wanted += entries[chunk].size
                self.num_missing += chunk not in self.held
        for chunk in removed:
            if self.wanted.discard(chunk):
                self.bytes_wanted -= entries[chunk].size
                self.num_missing -= chunk not in self.held


@dataclass(frozen=True, slots=True)
class Equivocation:
    """Proof that an owner equivocated: it signed two manifests for one round."""

    owner: PeerId
    round: int
    first: UpdateId
    second: UpdateId


@dataclass(slots=True)
class _Publication:
    """The first update that an owner published for a round, and whether it equivocated since."""

    update: UpdateId
    equivocated: bool = False


class UpdateRegistry:
    """All updates that this peer knows.

    Args:
        critical_share: share of an update's wanted chunks that are critical, the highest ranks
            first.
    """

    def __init__(self, num_chunks: int, critical_share: float) -> None:
        self._num_chunks = num_chunks
        self._critical_share = critical_share
        self._updates: dict[UpdateId, KnownUpdate] = {}
        self._publications: dict[tuple[int, PeerId], _Publication] = {}
        # By owner and chunk: the newest round of which the chunk is here, and its update.
        self._latest: dict[tuple[PeerId, int], tuple[int, UpdateId]] = {}
        # By owner and chunk: the round into whose aggregate the chunk was merged last.
        self._merged: dict[tuple[PeerId, int], int] = {}

    def __contains__(self, update: UpdateId) -> bool:
        return update in self._updates

    def __getitem__(self, update: UpdateId) -> KnownUpdate:
        return self._updates[update]

    def get(self, update: UpdateId) -> KnownUpdate | None:
        """An update, or None if it is unknown."""
        return self._updates.get(update)

    def owner_of(self, update: bytes) -> PeerId | None:
        """The owner of an update, or None if the update is unknown."""
        known = self._updates.get(UpdateId(update))
        return known.manifest.owner if known is not None else None

    def __iter__(self) -> Iterator[KnownUpdate]:
        return iter(self._updates.values())

    def record_header(self, signed: SignedHeader) -> Equivocation | None:
        """Record a verified header, whether or not its chunk table is here.

        Returns proof of equivocation if this header is the owner's second for its round. Later
        headers for that round return None.
        """
        publication = self._publications.setdefault(
            (signed.round, signed.owner), _Publication(signed.update)
        )
        if publication.update == signed.update or publication.equivocated:
            return None
        publication.equivocated = True
        return Equivocation(signed.owner, signed.round, publication.update, signed.update)

    def add(
        self, manifest: Manifest, held: Bitfield | None = None, wanted: Bitfield | None = None
    ) -> KnownUpdate:
        """Add an update whose header ``record_header`` accepted. By default, wants all chunks."""
        known = KnownUpdate(manifest, Bitfield(self._num_chunks), Bitfield(self._num_chunks))
        self._updates[manifest.update] = known
        for chunk in held or ():
            self.add_chunk(manifest.update, chunk)
        if wanted is None or wanted.count:
            self.set_wanted(known, Bitfield.full(self._num_chunks) if wanted is None else wanted)
        return known

    def set_wanted(self, known: KnownUpdate, wanted: Bitfield) -> None:
        """Replace the set of chunks that this peer wants of an update."""
        entries, chunks = known.manifest.entries, list(wanted)
        missing = set(chunks).difference(known.held)
        known.wanted, known.bytes_wanted = wanted, sum([entries[chunk].size for chunk in chunks])
        known.critical_chunks = self.top_ranked(known.manifest, chunks)
        known.num_missing = len(missing)
        known.num_critical_missing = len(missing & known.critical_chunks)

    def top_ranked(self, manifest: Manifest, wanted: Iterable[int]) -> frozenset[int]:
        """The critical ones of these chunks of an update."""
        ranked = sorted(wanted, key=lambda chunk: manifest.entries[chunk].rank, reverse=True)
        return frozenset(ranked[: math.ceil(self._critical_share * len(ranked))])

    def add_chunk(self, update: UpdateId, chunk: int) -> None:
        """Record that a verified chunk is here.

        It becomes no substitute if its update is merged already. Peers that have merged the same
        chunks then also have the same substitutes.
        """
        known = self._updates[update]
        if known.held.add(chunk):
            known.num_missing -= chunk in known.wanted
            known.num_critical_missing -= chunk in known.critical_chunks
        key = (known.manifest.owner, chunk)
        is_latest = self._latest.get(key, (0, update))[0] <= known.manifest.round
        if is_latest and known.merged_in is None:
            self._latest[key] = (known.manifest.round, update)

    def publishers(self, round: int) -> set[PeerId]:
        """The owners from whom a header for a round is known."""
        return {owner for published_round, owner in self._publications if published_round == round}

    def find(self, owner: PeerId, round: int) -> KnownUpdate | None:
        """An owner's update for a round; None if it is unknown or excluded for equivocation."""
        publication = self._publications.get((round, owner))
        if publication is None or publication.equivocated:
            return None
        return self._updates.get(publication.update)

    def has_equivocated(self, owner: PeerId, round: int) -> bool:
        """Whether an owner signed two manifests for a round."""
        publication = self._publications.get((round, owner))
        return publication is not None and publication.equivocated

    def mergeable(self, round: int, max_staleness: int) -> list[KnownUpdate]:
        """The updates that can be merged into the aggregate of a round.

        They are sorted by owner, then by the round of their training. All peers sum them in this
        order, so that they get the same bits.
        """
        return sorted(
            (
                known
                for known in self._updates.values()
                if known.merged_in is None
                and known.wanted.count
                and not known.manifest.has_averages
                and round - max_staleness <= known.manifest.round <= round
                and not self.has_equivocated(known.manifest.owner, known.manifest.round)
            ),
            key=lambda known: (known.manifest.owner, known.manifest.round),
        )

    def mark_merged(self, update: UpdateId, chunks: Iterable[int], round: int) -> None:
        """Record that these chunks of an update were merged into the aggregate of a round."""
        known = self._updates[update]
        known.merged_in = round
        for chunk in chunks:
            self._merged[known.manifest.owner, chunk] = round

    def merged_before(self, round: int) -> dict[UpdateId, int]:
        """The updates that earlier aggregates contain, each with the round of its aggregate."""
        return {
            update: known.merged_in
            for update, known in self._updates.items()
            if known.merged_in is not None and known.merged_in < round
        }

    def restore_merged(self, merged: Mapping[UpdateId, int]) -> None:
        """Restore, after a restart, which updates were merged into which rounds' aggregates."""
        for update, round in merged.items():
            if update in self._updates:
                self.mark_merged(update, self._updates[update].held, round)

    def find_substitute(
        self, owner: PeerId, chunk: int, round: int, max_age: int
    ) -> UpdateId | None:
        """The newest update that has an owner's chunk here and is at most ``max_age`` rounds old.

        Its chunk stands in for the owner's missing one. Returns None if there is none.
        """
        latest = self._latest.get((owner, chunk))
        if latest is None or round - latest[0] > max_age or latest[0] > round:
            return None
        return latest[1]

    def rounds_since_merged(self, owner: PeerId, round: int) -> list[int]:
        """For each chunk, the rounds since the owner's was last merged; ``round`` if never."""
        return [round - self._merged.get((owner, chunk), 0) for chunk in range(self._num_chunks)]

    def remove(self, update: UpdateId) -> None:
        """Remove an update that was deleted from the store."""
        if update in self._updates:
            self._remove_from_latest(self._updates.pop(update))

    def has_files(self, update: UpdateId) -> bool:
        """Whether an update is known, and its files were not deleted."""
        return update in self._updates and self._updates[update].has_files

    def remove_files(self, update: UpdateId) -> None:
        """Record that an update's files were deleted from the store."""
        known = self._updates[update]
        self._remove_from_latest(known)
        known.held, known.has_files = Bitfield(self._num_chunks), False

    def _remove_from_latest(self, known: KnownUpdate) -> None:
        for chunk in known.held:
            key = (known.manifest.owner, chunk)
            if self._latest.get(key, (0, b""))[1] == known.manifest.update:
                del self._latest[key]

    def remove_headers_before(self, round: int) -> None:
        """Remove headers of old rounds, except those of updates that are still stored."""
        for key in [key for key in self._publications if key[0] < round]:
            if self._publications[key].update not in self._updates:
                del self._publications[key]

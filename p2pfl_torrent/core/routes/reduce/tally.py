"""Counts the signatures on the averages of a round."""

import math
from collections import defaultdict
from dataclasses import dataclass, field

from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.reduce.committees import Signers
from p2pfl_torrent.core.transfer.manifest import Depths, Manifest

SIGNATURES_NEEDED = 2  # so that no member decides alone, and no single death loses an average


@dataclass(eq=False, slots=True)
class Average:
    """One value that members have signed as the average of a chunk.

    Attributes:
        blocks: the hashes of its file.
        sources: the updates that it was computed from.
        depths: with which they have counted.
        file_depth: of its own file.
        seen_at: when its first signer's first average of the chunk arrived. So a member gains no
            time by signing one after another.
        signatures: the members whose signatures count, each with its manifest, the earliest first.
    """

    blocks: bytes
    sources: tuple[UpdateId, ...]
    depths: Depths
    file_depth: int
    seen_at: float
    signatures: dict[PeerId, UpdateId] = field(default_factory=dict)

    @property
    def is_confirmed(self) -> bool:
        """Whether enough members have signed it."""
        return len(self.signatures) >= SIGNATURES_NEEDED

    def describe(self) -> str:
        """Return its hash, its number of sources and its signers, for the debug log."""
        signers = " and ".join(self.signatures)
        return (
            f"average {self.blocks[:4].hex()} of {len(self.sources)} sources, signed by {signers}"
        )

    def has_inputs_of(self, other: Average) -> bool:
        """Whether both were computed from the same values, and so must be equal."""
        has_same_depths = (self.depths, self.file_depth) == (other.depths, other.file_depth)
        return self.sources == other.sources and has_same_depths


class Tally:
    """The averages of each chunk, and who has signed them.

    Attributes:
        all_signers: the members that have signed an average of any chunk.
    """

    def __init__(self) -> None:
        self.all_signers: set[PeerId] = set()
        self._first_at: defaultdict[int, dict[PeerId, float]] = defaultdict(dict)  # by signer
        self._averages: defaultdict[int, list[Average]] = defaultdict(list)
        self._uncounted: list[tuple[int, Manifest]] = []  # signers outside the chunk's committee

    def add(self, manifest: Manifest, committees: Signers, now: float) -> None:
        """Count the signatures in a manifest of averages."""
        for chunk in manifest.sources:
            self._add_signature(chunk, manifest, committees, now)

    def recount(self, committees: Signers, now: float) -> None:
        """Count the signatures of members that have moved up into a committee."""
        uncounted, self._uncounted = self._uncounted, []
        for chunk, manifest in uncounted:
            self._add_signature(chunk, manifest, committees, now)

    def _add_signature(
        self, chunk: int, manifest: Manifest, committees: Signers, now: float
    ) -> None:
        if not committees.may_sign(manifest.owner, chunk):
            self._uncounted.append((chunk, manifest))
            return
        self.all_signers.add(manifest.owner)
        first_at = self._first_at[chunk].setdefault(manifest.owner, now)
        average = self.find(manifest, chunk, first_at)
        if average not in self._averages[chunk]:
            self._averages[chunk].append(average)
        average.signatures.setdefault(manifest.owner, manifest.update)

    def find(self, manifest: Manifest, chunk: int, seen_at: float) -> Average:
        """Return the counted average that a manifest has, or else a new one with its signature."""
        blocks = manifest.entries[chunk].blocks
        new = Average(
            blocks,
            manifest.sources[chunk],
            manifest.depths[chunk],
            manifest.file_depths[chunk],
            seen_at,
            {manifest.owner: manifest.update},
        )
        counted = self._averages[chunk]
        return next((a for a in counted if a.blocks == blocks and a.has_inputs_of(new)), new)

    def averages(self, chunk: int) -> list[Average]:
        """The averages of a chunk, the earliest first."""
        return self._averages[chunk]

    def signers(self, chunk: int) -> set[PeerId]:
        """The members that have signed an average of a chunk."""
        return set(self._first_at[chunk])

    def last_signer_at(self, chunk: int) -> float:
        """When the last of a chunk's signers signed for the first time."""
        return max(self._first_at[chunk].values(), default=-math.inf)


def describe_signatures(averages: Manifest) -> list[str]:
    """Return a line for the log about each average that this peer signs in a manifest."""
    return [
        f"round {averages.round}, chunk {chunk}: signs average "
        f"{averages.entries[chunk].blocks[:4].hex()} of {len(sources)} sources"
        for chunk, sources in averages.sources.items()
    ]

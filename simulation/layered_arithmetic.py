"""The invariants of ``arithmetic`` for a codec with layers."""

import math
from itertools import pairwise
from typing import Any

import numpy as np

from p2pfl_torrent.core.model.chunk_files import split_chunk_file
from p2pfl_torrent.core.model.codecs.layered_codec import Prefix
from p2pfl_torrent.core.model.depths import EXACT as EXACT_DEPTH
from p2pfl_torrent.core.model.line_scales import apply_scales, enlarge_small_lines
from p2pfl_torrent.core.round.plan import Plan
from p2pfl_torrent.core.transfer.manifest import Level, Manifest
from simulation.arithmetic import (
    EXACT,
    Arithmetic,
    ByDepth,
    Disk,
    Vector,
    WrongValues,
    flat,
    norm,
)
from simulation.simulated_storage import StoredWeights

FLOAT32_ERROR = 1e-5  # relative; layers are computed in float32
MAX_STRETCH = 1.5  # of an average's layers, as the specification says


def arithmetic_for(plan: Plan, step: float = 0.0) -> Arithmetic:
    """Return the invariants that suit a swarm's codec. The arguments are those of the class."""
    return (LayeredArithmetic if plan.layout.compression.is_layered else Arithmetic)(plan, step)


class LayeredArithmetic(Arithmetic):
    """Also follows the values and factors of each update at each depth."""

    _totals_follow_copies = True

    def _read_update(
        self, disk: Disk, manifest: Manifest, meant: list[Vector], weights: StoredWeights
    ) -> tuple[list[Vector], ByDepth, ByDepth]:
        if self._plan.terms.privacy is not None or self._layout.num_layers:
            meant = self._exact_values(disk, manifest, meant, weights)
        found = [self._prefixes(disk, manifest, k, meant) for k in self._chunks]
        prefixes, boosts = [each for each, _ in found], [each for _, each in found]
        return [each[max(each)] for each in prefixes], prefixes, boosts

    def _exact_values(
        self, disk: Disk, manifest: Manifest, meant: list[Vector], weights: StoredWeights
    ) -> list[Vector]:
        """Return the values of an update's exact files, and check them; none if it has none."""
        start, layout = self._states[manifest.header.base_hash], self._layout
        files = [disk.read(manifest.update, manifest.files(k)[0]) for k in self._chunks]
        if any(len(file) != layout.plain_size(k) for k, file in enumerate(files)):
            return []
        values = [self._decode_update(manifest, k, file, start) for k, file in enumerate(files)]
        self._check_sent(flat(values) - flat(meant), flat(meant), weights, manifest.round)
        return values

    def _prefixes(
        self, disk: Disk, manifest: Manifest, chunk: int, meant: list[Vector]
    ) -> tuple[dict[int, Vector], dict[int, Vector]]:
        """Return a chunk's values and factors at each depth. No layer may move a value away."""
        start = self._states[manifest.header.base_hash]
        found, boosts = {0: self._values(start, chunk)}, {}
        for depth in manifest.offered_depths(chunk):
            file = b"".join(disk.read(manifest.update, k) for k in manifest.files(chunk, depth))
            slices, layers = split_chunk_file(self._layout, chunk, file, start)
            prefixes = [
                (layers or {}).get(k, Prefix(np.zeros(s.size, np.float32), 1.0))
                for k, s in enumerate(slices)
            ]
            found[depth] = flat(slices) + flat(each.values for each in prefixes)
            found[depth] += self._omitted_base(manifest, chunk)
            boosts[depth] = flat(np.full(each.values.size, each.factor) for each in prefixes)
        errors = [np.abs(values - meant[chunk]) for values in found.values()] if meant else []
        for earlier, later in pairwise(errors):
            if (later > earlier + EXACT + FLOAT32_ERROR * errors[0]).any():
                raise WrongValues(f"a layer of chunk {chunk} leads away from the update")
        if errors and norm(errors[0]) > EXACT and norm(errors[-1]) >= norm(errors[0]):
            raise WrongValues(f"the layers of chunk {chunk} have nothing of the update")
        return found, boosts

    def _is_average_of(
        self,
        manifest: Manifest,
        chunk: int,
        found: Vector,
        rows: list[Vector],
        weights: list[float],
    ) -> bool:
        start = self._states[manifest.header.base_hash]
        before = self._values(start, chunk)
        if manifest.level is Level.TOTAL:
            expected = self._combined(rows, weights, before)
        else:
            counted = self._updates_in(manifest.update, chunk).items()
            boosts = [self._sent[update].boosts[chunk][depth] for update, depth in counted]
            expected = self._merged(rows, weights, boosts, before)
        if manifest.file_depths[chunk] != EXACT_DEPTH:
            shapes = [each.shape for each in self._layout.slices(start, chunk)]
            ends = np.cumsum(list(map(math.prod, shapes)))[:-1]
            coded: list[Any] = np.split(found - before, ends)
            changes: list[Any] = np.split(expected - before, ends)
            # Layers are stretched while the small lines are enlarged.
            apply_scales(coded, shapes, enlarge_small_lines(changes, shapes), 1)
            return all(map(_is_stretched, coded, changes, strict=True))
        tolerance = FLOAT32_ERROR * norm(expected - before) if manifest.depths[chunk] else 0.0
        return norm(found - expected) <= EXACT + tolerance

    def _merged(
        self, rows: list[Vector], weights: list[float], boosts: list[Vector], start: Vector
    ) -> Vector:
        """Return the mean of updates whose layers give their owners more weight."""
        boosted = [w / sum(weights) * each for w, each in zip(weights, boosts, strict=True)]
        pairs = list(zip(boosted, (row - start for row in rows), strict=True))
        named = sum((weight * (change != 0) for weight, change in pairs), np.zeros(1))
        return start + sum(weight * change for weight, change in pairs) / np.maximum(1, named)


def _is_stretched(coded: Vector, change: Vector) -> bool:
    """Whether a slice's coded change is as long as the true one, or stretched as far as allowed."""
    square, overlap = float(change @ change), float(coded @ change)
    allowed = min(square, float(coded @ coded) / MAX_STRETCH)
    tolerance = EXACT + FLOAT32_ERROR * square
    is_as_long = min(abs(overlap - square), abs(overlap - allowed)) <= tolerance
    return is_as_long and norm(coded - change) ** 2 <= square + tolerance

"""Invariants about the values in a simulated run, one for each stage of the round.

What they expect is computed here with numpy, apart from the stages. Only the files of a codec are
read with its own decoder, and the result is compared with what the peer has trained.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.model.chunk_files import decode_chunk_file
from p2pfl_torrent.core.model.chunking import Layout, slice_of
from p2pfl_torrent.core.model.codecs import CODECS
from p2pfl_torrent.core.model.depths import EXACT as EXACT_DEPTH
from p2pfl_torrent.core.model.tensors import Arrays, Role, TensorSpec
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.carry_over import MOST_SUMMED, TRAININGS
from p2pfl_torrent.core.round.plan import Plan
from p2pfl_torrent.core.round.round_merger import MergedRound
from p2pfl_torrent.core.round.round_runner import ExchangeResult
from p2pfl_torrent.core.routes import MODES
from p2pfl_torrent.core.transfer.average_manifest import layout_at
from p2pfl_torrent.core.transfer.manifest import Level, Manifest
from p2pfl_torrent.core.transfer.update_registry import UpdateRegistry
from simulation.simulated_storage import StoredWeights

EXACT = 1e-9  # the largest error of a value that only float64's rounding may cause
NOISE_RANGE = (0.7, 1.3)  # of the noise's measured deviation, over the promised one

Vector = npt.NDArray[np.float64]
ByDepth = list[dict[int, Vector]]
"""For each chunk, a vector for each depth."""


class WrongValues(Exception):
    """A stage has computed other values than it should. The message says which."""


class Disk(Protocol):
    """What the invariants read of a peer."""

    @property
    def name(self) -> PeerId: ...

    def read(self, update: UpdateId, chunk: int) -> bytes: ...


class Sent(NamedTuple):
    """An update by chunk: the values that others get, and those of its base, and its factors.

    Attributes:
        base_hash: of its base.
        prefixes: the values that others get of a chunk at each depth that it has.
        boosts: if it has layers, likewise the factors on its owner's weight.
    """

    values: list[Vector]
    base: list[Vector]
    factors: list[float]
    weight: int
    round: int
    base_hash: bytes
    prefixes: ByDepth
    boosts: ByDepth


Counted = dict[UpdateId, int]
"""The updates in the average of a chunk, with their depths."""


@dataclass(slots=True)
class _Model:
    """What a program's model has held, as one vector of all chunks.

    Attributes:
        given: after the last call of ``exchange``.
        settled: the result of a round that has ended since; None if none has.
    """

    given: Vector
    trained: Vector | None = None
    settled: Vector | None = None


class Arithmetic:
    """Follows the values of all updates and averages. Its methods raise `WrongValues`."""

    _totals_follow_copies = False  # else a total is compared with the updates in it

    def __init__(self, plan: Plan, step: float = 0.0) -> None:
        """With secure sums, ``step`` is the weighted change to which they round."""
        self._plan = plan
        self._layout = plan.layout
        self._chunks = range(len(plan.layout.chunks))
        self._step = step
        self._sent: dict[UpdateId, Sent] = {}
        self._own: dict[tuple[PeerId, int], UpdateId] = {}
        self._wiped: set[UpdateId] = set()  # updates that their owners have lost with the disk
        self._averages: dict[UpdateId, Manifest] = {}
        self._copies: dict[tuple[UpdateId, int], bytes] = {}
        self._models: dict[PeerId, _Model] = {}
        self._states: dict[bytes, Arrays] = {}
        self._counted: dict[tuple[int, bytes], dict[int, Counted]] = {}  # by result's hash
        self._starts: dict[bytes, bytes] = {}  # the hash of each result's start
        self._carried: dict[tuple[PeerId, int], set[int]] = {}  # chunks, by owner and round

    def _values(self, arrays: Arrays, chunk: int, suffix: str = "") -> Vector:
        tensors, parts = self._layout.spec.tensors, self._layout.chunks[chunk].slices
        return flat(slice_of(arrays[tensors[p.tensor].name + suffix], p) for p in parts)

    def _tensor_of(self, chunk: int) -> TensorSpec:
        return self._layout.spec.tensors[self._layout.chunks[chunk].slices[0].tensor]

    def _all(self, arrays: Arrays) -> list[Vector]:
        return [self._values(arrays, chunk) for chunk in self._chunks]

    def round_begins(self, state_hash: bytes, state: Arrays) -> None:
        """Remember weights that a peer starts a round from."""
        self._states[state_hash] = state

    def disk_wiped(self, peer: PeerId) -> None:
        """Remember that a peer can no longer carry over its updates so far."""
        self._wiped.update(update for (owner, _), update in self._own.items() if owner == peer)

    # --- overlap -----------------------------------------------------------------------------

    def model_given(self, peer: PeerId, model: Arrays) -> None:
        """Remember the weights that a program trains on from."""
        self._models[peer] = _Model(flat(self._all(model)))

    def model_trained(self, peer: PeerId, model: Arrays) -> None:
        """Remember the weights that a program passes to ``exchange``."""
        self._models[peer].trained = flat(self._all(model))

    def shares_what_it_trained(
        self, peer: PeerId, arrays: Arrays, disk: StoredWeights, untrained: Arrays | None
    ) -> None:
        """An update is the last result plus the training since and the carried change, once."""
        model = self._models[peer]
        assert model.trained is not None
        start = model.given if model.settled is None else model.settled
        own = start + model.trained - model.given
        added = flat(self._all(arrays)) - (own if untrained is None else flat(self._all(untrained)))
        carried, trainings = self._carried_on(disk)
        most = flat(carried)
        least = flat(each * (n < MOST_SUMMED) for each, n in zip(carried, trainings, strict=True))
        allowed = np.clip(added, np.minimum(least, most), np.maximum(least, most))
        if _differ(added, allowed, EXACT):
            raise WrongValues("an update is not the last result plus the training since")

    # --- protect and encode ------------------------------------------------------------------

    def sends_its_update(
        self, disk: Disk, weights: StoredWeights, manifest: Manifest, arrays: Arrays, weight: int
    ) -> None:
        """The files of an update hold its values, apart from the codec's error or the noise."""
        start, privacy = self._states[manifest.header.base_hash], self._plan.terms.privacy
        base, meant = self._all(start), self._all(arrays)
        if privacy is not None:
            length = norm(flat(meant) - flat(base))
            factor, weight = min(1.0, privacy.clip_norm / length), 1
            meant = [b + factor * (x - b) for x, b in zip(meant, base, strict=True)]
        values, prefixes, boosts = self._read_update(disk, manifest, meant, weights)
        factors = [1.0] * len(values)
        if self._plan.terms.aggregation.importance_weighting:
            factors = [2 * (rank + 1) / (len(values) + 1) for rank in manifest.ranks]
        self._sent[manifest.update] = Sent(
            values,
            base,
            factors,
            weight,
            manifest.round,
            manifest.header.base_hash,
            prefixes,
            boosts,
        )
        self._own[disk.name, manifest.round] = manifest.update

    def _read_update(
        self, disk: Disk, manifest: Manifest, meant: list[Vector], weights: StoredWeights
    ) -> tuple[list[Vector], ByDepth, ByDepth]:
        """Check an update's files, and return ``values``, ``prefixes`` and ``boosts`` of `Sent`."""
        if self._layout.is_masked:
            return meant, [{EXACT_DEPTH: each} for each in meant], []
        start = self._states[manifest.header.base_hash]
        files = (disk.read(manifest.update, chunk) for chunk in self._chunks)
        values = [self._decode_update(manifest, k, file, start) for k, file in enumerate(files)]
        self._check_sent(flat(values) - flat(meant), flat(meant), weights, manifest.round)
        return values, [{EXACT_DEPTH: each} for each in values], []

    def _decode_update(self, manifest: Manifest, chunk: int, file: bytes, base: Arrays) -> Vector:
        """Return the weights that the file of an update stands for."""
        values = decoded(self._layout, chunk, file, base)
        return values + self._omitted_base(manifest, chunk)

    def _omitted_base(self, manifest: Manifest, chunk: int) -> Vector:
        """Return the values that an update with ``is_change`` has subtracted; else zeros."""
        spec, base = self._layout.spec, self._states[manifest.header.base_hash]
        is_omitted = {
            t.name: np.full(t.shape, spec.role(t) is Role.TRAINED and t in self._plan.model.tensors)
            for t in spec.tensors
        }
        return (
            self._values(base, chunk) * self._values(is_omitted, chunk) * manifest.header.is_change
        )

    def _check_sent(self, error: Vector, meant: Vector, weights: StoredWeights, round: int) -> None:
        compression, privacy = self._layout.compression, self._plan.terms.privacy
        if compression.keeps_unsent:  # what is not sent is kept, and what was kept is added
            kept = weights.kept["unsent"]
            before, after = kept.load_before(round), kept.by_round[round]
            error = error + flat(self._all(after)) - (flat(self._all(before)) if before else 0)
        keeps_all = compression.keeps_unsent or compression.can_be_exact
        allowed = EXACT + (0.0 if keeps_all else _error(self._layout) * norm(meant))
        deviation = 0.0 if privacy is None else privacy.deviation * math.sqrt(error.size)
        low, high = NOISE_RANGE
        if not low * deviation <= norm(error) <= high * deviation + allowed:
            raise WrongValues("the files of an update do not hold its values, or its noise")

    # --- combine, encode the average, and step -----------------------------------------------

    def averages_signed(self, disk: Disk, manifest: Manifest) -> None:
        """Remember which updates some averages name, and the files of a delegate's copies."""
        self._averages[manifest.update] = manifest
        for chunk in manifest.weights:
            self._copies[manifest.update, chunk] = disk.read(manifest.update, chunk)

    def _updates_in(self, average: UpdateId, chunk: int) -> Counted:
        manifest = self._averages[average]
        found: Counted = {}
        for source in manifest.sources[chunk]:
            if source in self._averages:
                found |= self._updates_in(source, chunk)
            else:
                found[source] = manifest.depths[chunk].get(source, EXACT_DEPTH)
        return found

    def is_true_average(
        self, disk: Disk, average: UpdateId, chunk: int, *, has_liars: bool
    ) -> bool:
        """Whether a stored average is that of the updates that it names.

        Args:
            has_liars: whether delegates may have cheated. A total is then compared with its copies.
        """
        manifest = self._averages[average]
        files = layout_at(self._layout, manifest.level)
        start = self._states[manifest.header.base_hash]
        before = self._values(start, chunk)
        try:
            found = decoded(files, chunk, disk.read(average, chunk), start)
            if (has_liars or self._totals_follow_copies) and manifest.level is Level.TOTAL:
                copies = manifest.sources[chunk]
                of_copies = layout_at(self._layout, Level.COPY)
                rows = [decoded(of_copies, chunk, self._copies[c, chunk], start) for c in copies]
                weights = [self._averages[copy].weights[chunk] for copy in copies]
            else:
                rows, weights = self._rows(average, chunk, before)
        except RemoteProtocolError:  # a cheater has changed other weights than its manifest names
            return has_liars
        return self._is_average_of(manifest, chunk, found, rows, weights)

    def _is_average_of(
        self,
        manifest: Manifest,
        chunk: int,
        found: Vector,
        rows: list[Vector],
        weights: list[float],
    ) -> bool:
        before = self._values(self._states[manifest.header.base_hash], chunk)
        error, privacy = (
            norm(found - self._combined(rows, weights, before)),
            self._plan.terms.privacy,
        )
        if self._layout.is_masked and privacy is not None:  # nobody sees a single update's noise
            deviation = privacy.deviation * math.sqrt(found.size / len(rows))
            return deviation / 2 <= error <= 2 * deviation
        coded = (1 + (manifest.level is Level.TOTAL)) * _error(self._layout.averages)
        return error <= EXACT + coded * max(norm(row - before) for row in rows)

    def _as_summed(self, chunk: int, changes: list[Vector], steps: list[float]) -> list[Vector]:
        """Return the changes of a chunk, rounded as a secure sum rounds each kind of tensor."""
        spec = self._layout.spec
        by_tensor = {t.name: np.full(t.shape, spec.role(t).value) for t in spec.tensors}
        roles = self._values(by_tensor, chunk)
        conditions = [roles == Role.COUNTED.value, roles == Role.MEASURED.value]
        counted = np.floor(np.mean(changes, axis=0) + 0.5)  # unweighted
        return [
            np.select(conditions, [counted, np.trunc(c / step) * step], np.rint(c / step) * step)
            for c, step in zip(changes, steps, strict=True)
        ]

    def _rows(
        self, average: UpdateId, chunk: int, start: Vector
    ) -> tuple[list[Vector], list[float]]:
        """Return the values and weights of the updates in an average."""
        counted = self._updates_in(average, chunk)
        sent = [self._sent[update] for update in counted]
        rows = [self._sent[update].prefixes[chunk][depth] for update, depth in counted.items()]
        changes = [row - each.base[chunk] for row, each in zip(rows, sent, strict=True)]
        if self._layout.is_masked:
            steps = [self._step / each.weight for each in sent]
            rows = [start + change for change in self._as_summed(chunk, changes, steps)]
        elif self._layout.compression.needs_base:
            pairs = zip(rows, changes, counted.values(), strict=True)
            has_values = CODECS[self._layout.compression.codec].has_exact_files
            rows = [row if has_values and d == EXACT_DEPTH else start + c for row, c, d in pairs]
        return rows, [each.weight * each.factors[chunk] for each in sent]

    def _combined(self, rows: list[Vector], weights: list[float], start: Vector) -> Vector:
        if most := self._plan.terms.clip_norm:
            norms = [norm(row - start) for row in rows]
            limit = most * sorted(norms)[(len(rows) - 1) // 2]
            rows = [
                start + (r - start) * min(1, limit / n) for r, n in zip(rows, norms, strict=True)
            ]
        if self._plan.aggregator.name == "fedmedian":
            return np.asarray(np.median(rows, axis=0))
        return np.asarray(np.average(rows, axis=0, weights=weights))

    def _central_update(self, close: ev.CloseRound) -> int:
        """Return the position of the update that is closest to its n - f - 2 nearest ones."""
        updates = [
            flat(self._sent[each.manifest.update].values[k] for k in self._chunks)
            for each in close.contributions
        ]
        near = len(updates) - self._plan.terms.aggregation.byzantine - 2
        distances = [sorted(norm(a - b) ** 2 for b in updates) for a in updates]
        return int(np.argmin([sum(row[1 : 1 + near]) for row in distances]))

    def merges_the_average(
        self, disk: Disk, close: ev.CloseRound, merged: MergedRound, state: Arrays
    ) -> None:
        """The new weights are the average of what has arrived, after the optimizer's step."""
        start, counted = self._states[merged.start_hash], {}
        for chunk in self._chunks:
            mean, counted[chunk] = self._mean_of(disk, close, merged, chunk)
            if mean is None and close.averages is None:
                continue
            for suffix, expected in self._stepped(chunk, start, mean).items():
                if _differ(self._values(state, chunk, suffix), expected, EXACT):
                    what = "moments" if suffix else "weights"
                    raise WrongValues(f"the new {what} of chunk {chunk} are wrong")
        self._counted.setdefault((close.round, merged.model_hash), counted)
        if merged.model_hash not in self._states:
            self._starts[merged.model_hash] = merged.start_hash
        self._counts_nothing_twice(close.round, merged.start_hash, counted)

    def _counts_nothing_twice(
        self, round: int, start_hash: bytes, counted: dict[int, Counted]
    ) -> None:
        """No update carries over a change that the weights on which members have agreed contain."""
        before = self._counted.get((round - 1, start_hash))
        if before is None or not self._layout.compression.needs_base:
            return
        for (owner, earlier), chunks in self._carried.items():
            if earlier != round - 1:
                continue
            for chunk in chunks:
                is_again = self._own.get((owner, round)) in counted[chunk]
                if is_again and self._own[owner, earlier] in before[chunk]:
                    raise WrongValues(f"a change of chunk {chunk} by {owner} has counted twice")

    def _mean_of(
        self, disk: Disk, close: ev.CloseRound, merged: MergedRound, chunk: int
    ) -> tuple[Vector | None, Counted]:
        """Return a chunk's average, or None if there is none or it is unknown, and its updates."""
        start = self._states[merged.start_hash]
        if close.averages is not None:
            _, average, _ = close.averages.get(chunk, (None, None, None))
            if average is None:
                return None, {}
            updates = self._updates_in(average, chunk)
            try:
                file = disk.read(average, chunk)
                return decoded(self._layout.averages, chunk, file, start), updates
            except RemoteProtocolError:  # this peer could not get the weights that it changes
                return None, updates
        rows, weights, boosts = [], [], []
        updates = {}
        is_sealed = MODES[self._plan.terms.mode].has_common_model
        for each in close.contributions:
            if chunk not in each.chunks:
                if chunk in each.wanted and not is_sealed:
                    return None, {}  # the rules for replacing it have tests of their own
                continue
            sent = self._sent[each.manifest.update]
            rows.append(sent.values[chunk])
            weights.append(each.weight * sent.factors[chunk])
            boosts.append(sent.boosts[chunk][EXACT_DEPTH] if sent.boosts else np.ones(1))
            updates[each.manifest.update] = EXACT_DEPTH
        owners = {each.manifest.owner for each in close.contributions}
        is_plain = self._plan.aggregator.is_weighted or len(owners) == len(close.contributions)
        if len(rows) < self._plan.aggregator.least or not is_plain:
            return None, updates
        if self._plan.aggregator.name == "krum":
            if not all(each.status == "complete" for each in close.contributions):
                return None, updates
            rows = [rows[self._central_update(close)]]
            weights = [1.0]
        return self._merged(rows, weights, boosts, self._values(start, chunk)), updates

    def _merged(
        self, rows: list[Vector], weights: list[float], boosts: list[Vector], start: Vector
    ) -> Vector:
        return self._combined(rows, weights, start)

    def _stepped(self, chunk: int, start: Arrays, mean: Vector | None) -> dict[str, Vector]:
        """Return a chunk's new weights and moments, by the suffix of their tensors' names."""
        optimizer, before = self._plan.aggregator.optimizer, self._values(start, chunk)
        is_trained = self._tensor_of(chunk) in self._plan.model.tensors  # not a mean gradient
        if optimizer is None or mean is None or not is_trained:
            return {"": before if mean is None else mean}
        change, (b1, b2) = mean - before, (optimizer.beta1, optimizer.beta2)
        if optimizer.kind == "nesterov":
            m = b1 * self._values(start, chunk, ":m") + change
            return {"": before + optimizer.learning_rate * (change + b1 * m), ":m": m}
        assert optimizer.kind == "fedadam"
        m = b1 * self._values(start, chunk, ":m") + (1 - b1) * change
        v = b2 * self._values(start, chunk, ":v") + (1 - b2) * change**2
        step = optimizer.learning_rate * m / (np.sqrt(v) + optimizer.tau)
        return {"": before + step, ":m": m, ":v": v}

    # --- carry over --------------------------------------------------------------------------

    def _carried_on(self, disk: StoredWeights) -> tuple[list[Vector], list[int]]:
        """Return each chunk's change for a peer's next update, and the trainings that it has."""
        zeros = {each.name: np.zeros(each.shape) for each in self._layout.spec.tensors}
        zeros[TRAININGS] = np.zeros(len(self._chunks))
        stored = {**zeros, **next(iter(disk.kept["carried"].by_round.values()), {})}
        return self._all(stored), [int(each) for each in stored[TRAININGS]]

    def keeps_what_has_not_counted(
        self,
        peer: PeerId,
        result: ExchangeResult,
        known: UpdateRegistry,
        disk: StoredWeights,
        *,
        has_lied: bool,
    ) -> None:
        """A peer gets the round's model, and keeps a change exactly if the averages lack it.

        If it has trained on another chain, its change may be all by which it differs from this one.

        Args:
            known: the manifests that the peer has.
        """
        assert result.weights is not None
        report, state_hash = result.report, bytes.fromhex(result.report.model_hash)
        common = self._all(self._states[state_hash])
        self._models[peer].settled = flat(common)
        if not np.array_equal(flat(self._all(result.weights)), flat(common)):
            raise WrongValues("a round has left other weights than those of its report")
        if has_lied:
            return  # it may have signed two updates
        update = self._own.get((peer, report.round))
        counted = self._counted.get((report.round, state_hash))
        is_common = report.next_round > self._plan.terms.rounds.total
        may_lose = is_common or (report.late and not report.owners) or update in self._wiped
        carried = self._carried[peer, report.round] = set()
        changes, _ = self._carried_on(disk)
        if update is None and max(disk.kept["carried"].by_round, default=0) < report.round:
            return  # the change of an earlier round still waits for an update
        spec = self._layout.spec
        is_trained = {t.name: np.full(t.shape, spec.is_trained(t)) for t in spec.tensors}
        for chunk, added in enumerate(changes):
            has_counted = counted is not None and update in counted[chunk]
            if added.any():
                carried.add(chunk)
            if update is None or has_counted or not self._may_carry(chunk):
                if added.any():
                    raise WrongValues(f"a peer kept a change of chunk {chunk} that it must not")
            elif added.any() or not (may_lose or self._lacks_copy(report.round, chunk, known)):
                sent = self._sent[update]
                bases = [sent.base[chunk]]
                if not self._descends_from(state_hash, sent.base_hash):
                    bases.append(common[chunk])
                missed = ((sent.values[chunk] - b) * self._values(is_trained, chunk) for b in bases)
                if all(_differ(added, each, EXACT) for each in missed):
                    raise WrongValues(f"a peer lost its change of chunk {chunk}")

    def _descends_from(self, state_hash: bytes, ancestor: bytes) -> bool:
        while state_hash != ancestor and state_hash in self._starts:
            state_hash = self._starts[state_hash]
        return state_hash == ancestor

    def _lacks_copy(self, round: int, chunk: int, known: UpdateRegistry) -> bool:
        """Whether a peer lacks the manifest of a copy in a total, which may have its update."""
        manifests = (each.manifest for each in known if each.manifest.round == round)
        totals = (each for each in manifests if each.level is Level.TOTAL)
        return any(copy not in known for each in totals for copy in each.sources.get(chunk, ()))

    def _may_carry(self, chunk: int) -> bool:
        terms, first = self._plan.terms, self._layout.chunks[chunk].slices[0]
        is_hidden = terms.privacy is not None or terms.secure_sums is not None
        is_control = first.tensor >= len(self._plan.model.tensors)
        return self._plan.has_common_model and not (is_hidden or is_control)


def _error(layout: Layout) -> float:
    """Return the error that a layout's codec may cause, as a share of the norm."""
    codec = CODECS[layout.compression.codec]
    return 0.0 if codec.is_exact else codec.largest_error


def flat(arrays: Iterable[npt.ArrayLike]) -> Vector:
    """Return the values of all arrays as one vector."""
    return np.concatenate([np.ravel(array) for array in arrays], dtype=np.float64)


def decoded(layout: Layout, chunk: int, file: bytes, base: Arrays) -> Vector:
    """Return the values in a chunk's file."""
    return flat(decode_chunk_file(layout, chunk, file, base))


def norm(values: Vector) -> float:
    """Return the Euclidean norm."""
    return math.sqrt(float(values @ values))


def _differ(ours: Vector, theirs: Vector, tolerance: float) -> bool:
    return not (np.abs(ours - theirs) <= tolerance).all()

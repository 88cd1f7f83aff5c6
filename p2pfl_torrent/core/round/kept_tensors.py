"""Stores the tensors that a site needs for its next round: control variates and statistics."""

from collections.abc import Iterator, Sequence
from functools import partial

import numpy as np

from p2pfl_torrent.core.exchange.exchange_events import Contribution
from p2pfl_torrent.core.model.chunk_files import decode_chunk_file
from p2pfl_torrent.core.model.chunking import TensorSlice, checkpoint_layout, write_tensors
from p2pfl_torrent.core.model.control_variates import SHARES, controls_spec
from p2pfl_torrent.core.model.own_tensors import as_own, own_part
from p2pfl_torrent.core.model.restated_norms import statistics_spec
from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.round.context import Context, join_layers

MAX_STATISTICS_AGE = 3  # rounds; older statistics belong to weights that are too different


class KeptTensors:
    """This peer's own tensors, which are stored before its update is published.

    With ``federate.drift_correction``, it keeps its control variates as the others have received
    them. The sites' corrections then cancel in the mean, however coarsely they were coded.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._corrects_drift = context.plan.terms.drift_correction
        self._has_shares = SHARES in context.plan.layout.spec.controls
        self._controls_spec = controls_spec(context.plan.layout.spec)
        self._statistics_spec = statistics_spec(context.plan.model)
        self._controls = context.storage.kept("controls", self._controls_spec)
        self._statistics = context.storage.kept("statistics", self._statistics_spec)

    def load_before(self, round: int) -> dict[str, Array]:
        """Return the tensors to train a round with, named as in ``own_tensors``."""
        found: dict[str, Array] = {}
        if self._controls_spec.tensors:
            is_in_average = self._controls.last_before(round) == round - 1
            if is_in_average or not self._has_shares:
                found |= self._controls.load_before(round) or {}
        if self._statistics_spec.tensors:
            last = self._statistics.last_before(round)
            if last is not None and round - last <= MAX_STATISTICS_AGE:
                found |= self._statistics.load_before(round) or {}
        return as_own(found)

    async def save_statistics(self, round: int, update: Arrays) -> None:
        """Store this site's statistics, if they come with the update."""
        own = own_part(update)

        def save() -> None:
            with self._statistics.draft(round) as write:
                write_tensors(self._statistics_spec, own, write)

        if any(tensor.name in own for tensor in self._statistics_spec.tensors):
            await self._context.storage.write(save)

    async def save_controls(self, round: int, update: Arrays, num_samples: int = 0) -> None:
        """Store the control variates of an update. ``num_samples`` is 0 if it is not sent."""
        if self._controls_spec.tensors:
            arrays = {**update, **own_part(update)}
            await self._context.storage.write(partial(self._save, round, arrays, num_samples))

    def _save(self, round: int, arrays: Arrays, num_samples: int) -> None:
        sums = self._context.sums if self._has_shares and num_samples else None
        start = {} if sums is None else self._context.storage.checkpoint(round - 1)
        with self._controls.draft(round) as write:
            for part in checkpoint_layout(self._controls_spec).chunks[0].slices:
                name = self._controls_spec.tensors[part.tensor].name
                values = np.asarray(arrays[name])
                if sums is not None and name != SHARES:
                    values = sums.fixed_point.as_summed(values, start[name], num_samples)
                write(part, values)

    async def keep_as_received(self, own: Contribution, start: Arrays) -> None:
        """Replace the stored control variates by what a lossy codec has delivered of them.

        Args:
            own: what this peer's update has contributed to the round that has just ended.
            start: the state that this round started from.
        """
        layout = self._context.plan.layout
        is_lossy = bool(own.depths) if layout.num_layers else not layout.compression.is_exact
        if self._corrects_drift and is_lossy:
            await self._context.storage.write(partial(self._save_received, own, start))

    def _save_received(self, own: Contribution, start: Arrays) -> None:
        round = own.manifest.round
        if (steps := self._stored_steps(round)) is None:
            return
        with self._controls.draft(round) as write:
            for part, values in self._received(own, start):
                is_steps = self._controls_spec.tensors[part.tensor].name == SHARES
                write(part, steps[part.start : part.stop] if is_steps else values)

    def _stored_steps(self, round: int) -> Array | None:
        if self._controls.last_before(round + 1) != round:
            return None
        stored = self._controls.load_before(round + 1)
        return None if stored is None else np.array(stored[SHARES])

    def _received(self, own: Contribution, start: Arrays) -> Iterator[tuple[TensorSlice, Array]]:
        """Yield the slices of the control variates, each to the depth with which it has counted."""
        plan = self._context.plan
        first = len(plan.model.tensors)
        for chunk in plan.layout.chunks:
            if all(part.tensor < first for part in chunk.slices):
                continue
            slices = self._decode(own, chunk.index, start)
            for part, values in zip(chunk.slices, slices, strict=True):
                if part.tensor >= first:
                    yield TensorSlice(part.tensor - first, part.start, part.stop), values

    def _decode(self, own: Contribution, chunk: int, start: Arrays) -> Sequence[Array]:
        update = own.manifest
        files = update.files(chunk, own.depths.get(chunk, update.offered_depths(chunk)[-1]))
        file = join_layers([self._context.storage.read(update.update, each) for each in files])
        return decode_chunk_file(self._context.plan.layout, chunk, file, start)

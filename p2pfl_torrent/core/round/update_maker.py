"""The stages protect and encode: turns trained weights into a signed and stored update."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from functools import cache, partial
from typing import TypeVar

from p2pfl_torrent.core.errors import CompressionError, UpdateError
from p2pfl_torrent.core.exchange.depths import Offer
from p2pfl_torrent.core.model.chunk_files import UnsentWriter, decode_chunk_file, encode_chunk_file
from p2pfl_torrent.core.model.chunk_values import all_finite, has_diverged
from p2pfl_torrent.core.model.compression import slice_format
from p2pfl_torrent.core.model.tensors import Array, Arrays, Role, TensorSpec, is_changed
from p2pfl_torrent.core.privacy.private_change import PrivacyTerms, changed_buffer, privatize
from p2pfl_torrent.core.round.carry_over import OwnControls
from p2pfl_torrent.core.round.context import Context, FileParts, LastDelivered, Storage
from p2pfl_torrent.core.round.layered_updates import encode_update, is_jump
from p2pfl_torrent.core.round.unsent import Unsent
from p2pfl_torrent.core.secure_sums.secure_rounds import SecureRounds
from p2pfl_torrent.core.transfer.manifest import (
    NO_NEEDS,
    Manifest,
    OwnerNeeds,
    hash_blocks,
    make_manifest,
)
from p2pfl_torrent.core.user_events import WarningIssued

_T = TypeVar("_T")
_Encode = Callable[[int, UnsentWriter | None], FileParts]
"""Makes one chunk's file, given its index and a callback that stores what the codec leaves out."""


class _StartWeights(Mapping[str, Array]):
    """The weights that a round starts from, opened when a stage first reads them.

    An update that does not depend on them is shared even if their file is damaged.
    """

    def __init__(self, storage: Storage, round: int) -> None:
        self._open = cache(partial(storage.checkpoint, round - 1))

    def __getitem__(self, name: str) -> Array:
        return self._open()[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._open())

    def __len__(self) -> int:
        return len(self._open())


class UpdateMaker:
    """Makes this peer's updates.

    Attributes:
        controls: this peer's control variates.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._plan = context.plan
        self._layout = context.plan.layout
        self._storage = context.storage
        compression = self._layout.compression
        self._unsent = Unsent(context, "unsent") if compression.keeps_unsent else None
        self.controls = OwnControls(context)

    async def check(self, round: int, arrays: Arrays, num_samples: int) -> None:
        """Refuse to share what every other peer would refuse to average.

        Raises:
            UpdateError: ``num_samples`` is out of range, or training has diverged.
        """
        bound = self._plan.terms.rounds.max_num_samples
        if not 0 <= num_samples <= bound:
            raise UpdateError(
                f"num_samples is {num_samples}: it must be 0 to {bound} (federate.max_num_samples)."
            )
        if num_samples:
            await self._storage.compute(partial(self._check_values, round, arrays))

    def _check_values(self, round: int, arrays: Arrays) -> None:
        start = _StartWeights(self._storage, round)
        for tensor in self._layout.spec.tensors:
            array, dtype = arrays[tensor.name], tensor.dtype
            is_finite = not tensor.is_float or all_finite(dtype, array)
            if not is_finite and has_diverged(dtype, array, start[tensor.name]):
                raise UpdateError(
                    f"Tensor {tensor.name!r} holds NaN or infinity: training has diverged, so this "
                    "update was not shared; lower the learning rate or restore an earlier "
                    "checkpoint."
                )
        self._warn_of_untrained(round, arrays, start)

    def _warn_of_untrained(self, round: int, arrays: Arrays, start: Arrays) -> None:
        """Warn of a parameter that training leaves alone, and that the round changes."""
        spec = self._plan.model
        trained = [tensor for tensor in spec.tensors if spec.role(tensor) is Role.TRAINED]
        disturbed = (tensor.name for tensor in trained if self._is_disturbed(tensor))
        name = next((name for name in disturbed if not is_changed(arrays[name], start[name])), None)
        if name is not None and any(is_changed(arrays[t.name], start[t.name]) for t in trained):
            cause = "noise" if self._plan.has_noise else "chunk.compression"
            message = (
                f"In round {round}, training did not change {name!r}, but {cause} does. A "
                "parameter stays exact only if it is frozen (requires_grad=False) when the swarm "
                "starts, or listed in chunk.exclude."
            )
            self._context.emit(WarningIssued("untrained parameters", message))

    def _is_disturbed(self, tensor: TensorSpec) -> bool:
        compression = self._layout.compression
        if self._plan.has_noise or not compression.rounds_unchanged:
            return self._plan.has_noise and tensor.size > 0
        return slice_format(compression, tensor.dtype, tensor.shape).codec != "none"

    async def make(
        self,
        round: int,
        base_hash: bytes,
        arrays: Arrays,
        num_samples: int,
        choose_offer: Callable[[bool], Offer],
    ) -> Manifest | None:
        """Sign and store the update of a round; None if it cannot be masked in this round.

        The manifest of a hidden update has neither the number of samples nor ranks by importance:
        they reveal data.

        Args:
            choose_offer: returns how deep to code if the codec has layers, given whether the change
                is a jump.

        Raises:
            UpdateError: a stage cannot take the update.
            ConfigError: importance needs gradients, and none were seen.
        """
        start, privacy = _StartWeights(self._storage, round), self._plan.terms.privacy
        shared, sums = arrays, self._context.sums
        if privacy is not None:
            shared, num_samples = await self._add_noise(privacy, round, arrays, start), 1
        encode: _Encode | None
        needs = NO_NEEDS
        if sums is not None:
            encode = await self._mask(sums, shared, None if privacy else start, num_samples)
        elif self._layout.compression.is_layered:
            measure = partial(is_jump, self._context, round, shared, start)
            offer = choose_offer(await self._storage.write(measure))
            encode, needs = await self._encode_layers(shared, start, offer), offer.needs
        else:
            unsent = None if self._unsent is None else self._unsent.load_before(round)
            encode = partial(self._encode, shared, start, unsent)
        if encode is None:
            return None
        ranks: Sequence[int] = range(len(self._layout.chunks))
        if self._plan.hides_updates:
            num_samples = 1
        else:
            ranks = await self._rank(round, arrays, start)
        manifest = await self._sign(round, base_hash, encode, num_samples, ranks, needs)
        await self.controls.save(round, arrays)
        await self._storage.store_update(manifest, lambda index: encode(index, None))
        return manifest

    # --- protect -----------------------------------------------------------------------------

    async def _add_noise(
        self, terms: PrivacyTerms, round: int, arrays: Arrays, start: Arrays
    ) -> Arrays:
        """Return the clipped update with its noise; only the change, if it is to be masked."""
        spec, storage = self._layout.spec, self._storage
        name = await storage.compute(partial(changed_buffer, spec, arrays, start))
        if name is not None:
            raise UpdateError(
                f"Training has changed the buffer {name!r}, which privacy.clip_norm cannot "
                "protect, so this update was not shared: set chunk.norm_policy to local, or list "
                "the buffer in chunk.exclude, at every peer."
            )
        await self._context.count_update(round)  # first, so that a crash cannot hide the update
        noisy = partial(privatize, spec, arrays, start, terms, storage.random_bytes)
        return await storage.compute(partial(noisy, as_change=self._layout.is_masked))

    async def _mask(
        self, sums: SecureRounds, arrays: Arrays, start: Arrays | None, weight: int
    ) -> _Encode | None:
        if start is not None:
            unfit = await self._storage.compute(
                partial(sums.fixed_point.unfit_buffer, arrays, start)
            )
            if unfit is not None:
                raise UpdateError(
                    f"{unfit}, which a secure sum cannot carry, so this update was not shared: "
                    "list it in chunk.exclude at every peer."
                )
        files = await sums.mask(arrays, start, weight)
        return None if files is None else lambda index, _: files[index]

    # --- encode ------------------------------------------------------------------------------

    def _encode(
        self,
        arrays: Arrays,
        start: Arrays,
        unsent: Arrays | None,
        index: int,
        keep: UnsentWriter | None,
    ) -> FileParts:
        return list(encode_chunk_file(self._layout, index, arrays, start, unsent, keep))

    async def _encode_layers(self, arrays: Arrays, start: Arrays, offer: Offer) -> _Encode:
        encode = partial(
            encode_update, self._layout, arrays, start, offer, self._storage.map_chunks
        )
        make_file = await self._write_encoded(encode)
        return lambda index, _: make_file(index)

    async def _write_encoded(self, function: Callable[[], _T]) -> _T:
        try:
            return await self._storage.write(function)
        except CompressionError as error:
            raise UpdateError(f"{error} This update was not shared.") from error

    async def _rank(self, round: int, arrays: Arrays, start: Arrays) -> list[int]:
        last = await self._last_delivered(round, start)
        ranks = partial(self._context.ranker.ranks, round, arrays, last, lambda: start)
        return await self._storage.compute(ranks)

    async def _last_delivered(self, round: int, start: Arrays) -> LastDelivered:
        """Return this peer's update of the round before, or the start if it has no single one."""
        layout, storage = self._layout, self._storage
        known = self._context.registry.find(self._context.local, round - 1)
        if known is not None and known.held.complete and not layout.num_layers:
            update, needed = known.manifest.update, layout.compression.needs_base
            base = (await storage.bases([known.manifest], fetch=False))[update] if needed else None
            if base is not None or not needed:
                return lambda k: decode_chunk_file(layout, k, storage.read(update, k), base)
        return partial(layout.slices, start)

    async def _sign(
        self,
        round: int,
        base_hash: bytes,
        encode: _Encode,
        num_samples: int,
        ranks: Sequence[int],
        needs: OwnerNeeds,
    ) -> Manifest:
        """Sign the manifest.

        Chunks are encoded here for their hashes, and again for the disk: the manifest must be
        stored first, and memory never holds the whole update a second time.
        """
        sizes, hashes = await self._write_encoded(
            partial(self._hash_chunks_and_keep_unsent, round, encode)
        )
        return make_manifest(
            layout=self._layout,
            swarm=self._plan.swarm,
            round=round,
            owner=self._context.local,
            base_hash=base_hash,
            num_samples=num_samples,
            sizes=sizes,
            ranks=ranks,
            blocks=hashes,
            sign=self._context.sign,
            needs=needs,
        )

    def _hash_chunks_and_keep_unsent(
        self, round: int, encode: _Encode
    ) -> tuple[list[int], list[bytes]]:
        """Return the sizes and block hashes of all files, and keep what the codec leaves out."""
        sizes, hashes = [], []
        with nullcontext() if self._unsent is None else self._unsent.draft(round) as keep:
            for index in range(self._layout.num_files):
                parts = encode(index, keep)
                sizes.append(sum(map(len, parts)))
                hashes.append(hash_blocks(parts, self._layout.block_size))
        return sizes, hashes

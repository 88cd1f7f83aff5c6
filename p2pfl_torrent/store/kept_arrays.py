"""Arrays in files: those that a stage keeps for the next round, and copies of a large model."""

import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np

from p2pfl_torrent.core.model.chunking import (
    checkpoint_layout,
    decode_plain_chunk,
    encode_plain_chunk_parts,
)
from p2pfl_torrent.core.model.server_optimizers import SliceWriter
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec
from p2pfl_torrent.store.checkpoints import (
    Checkpoints,
    checkpoint_files,
    hash_path,
    read_checkpoint,
    save_hash,
)
from p2pfl_torrent.store.mapped import map_open_file
from p2pfl_torrent.store.store_errors import StoreError
from p2pfl_torrent.system.files import remove

MAX_COPIED_BYTES = 32 << 20  # a copy of a smaller model stays in memory


class StoredArrays:
    """``<state>/<name>/checkpoints/round-N.safetensors``: what a stage kept after round N.

    ``round-N.safetensors.hash`` is written first, with their hash. Earlier versions wrote none.

    Args:
        on_damage: called with the path of a file that is dropped.
        is_durable: False in a temporary state directory, which need not survive a power cut.
    """

    def __init__(
        self,
        state_dir: Path,
        name: str,
        spec: ModelSpec,
        on_damage: Callable[[Path], object],
        *,
        is_durable: bool = True,
    ) -> None:
        self._directory = state_dir / name
        self._spec = spec
        self._on_damage = on_damage
        self._is_durable = is_durable

    def load_before(self, round: int) -> Arrays | None:
        """Return the arrays of the last earlier round; None if there is none, or it is damaged."""
        if (last := self.last_before(round)) is None:
            return None
        path = checkpoint_files(self._directory)[last]
        try:
            return read_checkpoint(path, self._spec, None)
        except StoreError:  # losing them costs some accuracy; failing would end the run
            self._delete(lambda saved: saved <= last)  # older ones have been used already
            self._on_damage(path)
            return None

    def last_before(self, round: int) -> int | None:
        """Return the last earlier round that has arrays; None if there is none."""
        return max(
            (each for each in checkpoint_files(self._directory) if each < round), default=None
        )

    @contextmanager
    def draft(self, round: int) -> Iterator[SliceWriter]:
        """Yield a function that takes the slices of a round. They are stored at the block's end.

        Raises:
            StoreError: the disk is full or fails.
        """
        checkpoints = Checkpoints(self._directory, self._spec, is_durable=self._is_durable)
        with checkpoints.open_writer(round) as draft:
            yield draft.write_slice
            arrays_hash = draft.model_hash()
            self._delete(lambda saved: saved == round)  # a kill must not leave them with this hash
            save_hash(checkpoints.path(round), arrays_hash, is_durable=self._is_durable)
        before = self.last_before(round) or 0  # needed if this round is trained again
        self._delete(lambda saved: saved < before)

    def clear(self) -> None:
        """Delete the arrays of all rounds."""
        self._delete(lambda saved: True)

    def _delete(self, is_deleted: Callable[[int], bool]) -> None:
        for round, path in sorted(checkpoint_files(self._directory).items()):
            if is_deleted(round):
                with suppress(OSError):  # open in another program: deleted in a later round
                    remove(path)
                    remove(hash_path(path))


def copy_arrays(spec: ModelSpec, arrays: Arrays, state_dir: str) -> dict[str, Array]:
    """Return a copy of a model's arrays, which must not be written.

    That of a large model is a mapped file without a name, if there is room for it.

    Args:
        state_dir: on whose disk the file is; it need not exist. Empty for the temporary directory.
    """
    if spec.nbytes > MAX_COPIED_BYTES:
        layout, path = checkpoint_layout(spec), Path(state_dir or tempfile.gettempdir())
        with suppress(OSError):
            directory = next(each for each in (path, *path.parents) if each.is_dir())
            with tempfile.TemporaryFile(dir=directory) as file:
                file.writelines(encode_plain_chunk_parts(layout, 0, arrays))
                file.flush()
                values = decode_plain_chunk(layout, 0, map_open_file(file))
            return {tensor.name: array for tensor, array in zip(spec.tensors, values, strict=True)}
    return {tensor.name: np.array(arrays[tensor.name]) for tensor in spec.tensors}

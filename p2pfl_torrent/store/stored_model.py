"""``<state>/model.json``: names the tensors of the checkpoints, to read them without the model."""

from contextlib import suppress
from pathlib import Path

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.model.chunking import checkpoint_layout, encode_plain_chunk_parts
from p2pfl_torrent.core.model.tensors import NUMPY_DTYPES, Arrays, ModelSpec, TensorSpec, model_hash
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.store.checkpoints import hash_path, read_checkpoint, save_hash, saved_hash
from p2pfl_torrent.store.store_errors import StoreError
from p2pfl_torrent.system.files import MAX_READ_BYTES, read_file, remove


class StoredModel(msgspec.Struct, frozen=True):
    """The tensors of a checkpoint.

    Attributes:
        tensors, aliases: as in ``ModelSpec``.
    """

    version: int
    tensors: tuple[TensorSpec, ...]
    aliases: tuple[tuple[str, str], ...]


def save_spec(state_dir: Path, spec: ModelSpec) -> None:
    """Save the spec of the checkpoints, unless the file has it; StoreError if that fails."""
    path = _path(state_dir)
    data = msgspec.json.encode(StoredModel(1, spec.tensors, spec.aliases))
    with suppress(OSError):
        if read_file(path) == data:
            return
    replace_file(path, [data])


def load_spec(state_dir: Path) -> ModelSpec | None:
    """Load the spec of the checkpoints; None if a version without this file has written them.

    Raises:
        StoreError: the file is damaged.
    """
    path = _path(state_dir)
    try:
        stored = msgspec.json.decode(read_file(path), type=prepared(StoredModel))
    except FileNotFoundError:
        return None
    except (OSError, *MALFORMED) as error:
        raise StoreError(
            f"{path} cannot be read ({error}): start the peer once, and it writes the file again."
        ) from error
    return ModelSpec(stored.tensors, stored.aliases)


def spec_of_file(path: Path) -> ModelSpec:
    """Return the tensors that a checkpoint's header lists, without their order and tied names.

    Raises:
        StoreError: the file is damaged.
    """
    try:
        with path.open("rb") as file:
            size = min(int.from_bytes(file.read(8), "little"), path.stat().st_size, MAX_READ_BYTES)
            entries = msgspec.json.decode(file.read(size), type=prepared(dict[str, _Entry]))
        if not all(entry.dtype in NUMPY_DTYPES for entry in entries.values()):
            raise ValueError("it has an unknown dtype")
    except (OSError, ValueError, *MALFORMED) as error:
        raise StoreError(f"{path} cannot be read ({error}): use that of another peer.") from error
    return ModelSpec(tuple(TensorSpec(name, e.dtype, e.shape) for name, e in entries.items()))


def save_with_hash(path: Path, spec: ModelSpec, arrays: Arrays) -> None:
    """Save weights that are to be read with ``spec_of_file``, unless the file has them.

    Raises:
        StoreError: the disk is full or fails.
    """
    _, parts = checkpoint_layout(spec).plain_header(0)
    listed = ModelSpec(tuple(spec.tensors[part.tensor] for part in parts))
    expected = model_hash(listed, arrays)
    try:
        read_checkpoint(path, listed, expected)
    except StoreError:
        with suppress(OSError):
            remove(hash_path(path))  # a kill must not leave the new file with the old hash
        replace_file(path, encode_plain_chunk_parts(checkpoint_layout(listed), 0, arrays))
    if saved_hash(path) != expected:
        save_hash(path, expected)


class _Entry(msgspec.Struct):
    dtype: str
    shape: tuple[int, ...]


def _path(state_dir: Path) -> Path:
    return state_dir / "model.json"

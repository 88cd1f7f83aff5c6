"""``<state>/unshared.json``: what ``export`` and the next run need beyond the checkpoints."""

from contextlib import suppress
from pathlib import Path

import msgspec

from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.core.model.tensors import DTYPE_NAMES, Arrays, ModelSpec, TensorSpec
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.store.checkpoints import read_checkpoint
from p2pfl_torrent.store.store_errors import StoreError
from p2pfl_torrent.store.stored_model import save_with_hash, spec_of_file
from p2pfl_torrent.system.files import read_file

VERSION = 4
CONSTANTS = "adapter-constants.safetensors"


class UnsharedTensor(msgspec.Struct, frozen=True, array_like=True):
    """A tensor of the model that is not exchanged.

    Attributes:
        dtype: as safetensors names it; empty if it cannot be exported.
        checksum: of its values if it is frozen and has not changed; otherwise empty.
    """

    name: str
    dtype: str
    shape: tuple[int, ...]
    checksum: str


class StoredAdapter(msgspec.Struct, frozen=True):
    """The file of a PEFT adapter.

    Attributes:
        path: of the module that has the adapter, with a final dot; empty for the whole model.
        names: for each name in the file, a name in the checkpoints or in ``CONSTANTS``.
        problem: why the file cannot be written; empty if it can.
    """

    path: str
    names: dict[str, str]
    problem: str


class TransformersModel(msgspec.Struct, frozen=True):
    """A model of the library transformers, which is the exchanged model or lies inside it.

    Attributes:
        path: with a final dot; empty for the whole model.
        class_name: empty if transformers does not have that class.
        base_prefix: its ``base_model_prefix``.
        has_adapter: whether an adapter of PEFT changes its outputs.
        settings: the values in its configuration that change its outputs but not its shapes.
        version: of transformers.
    """

    path: str
    class_name: str
    model_type: str
    base_prefix: str
    has_adapter: bool
    settings: dict[str, str]
    version: str


class Unshared(msgspec.Struct, frozen=True):
    """The contents of the file.

    Attributes:
        is_earlier_run: whether a version without this file has begun the run.
        transformers: outer models come first. None in version 1.
        adapter_settings: as in the genesis, but also if all frozen tensors are exchanged.
        sent_frozen: checksums of the frozen tensors that are exchanged, as the run began. Those of
            ``inherited`` are left out.
        sent_buffers: the names of the exchanged buffers. None before version 3.
        own_buffers: the site's own buffers whose values are in ``CONSTANTS``.
        sent_complex: the complex tensors, which are exchanged as pairs of floats.
        inherited: the frozen tensors whose values come from the previous run's training.
    """

    version: int
    tensors: tuple[UnsharedTensor, ...]
    adapters: tuple[StoredAdapter, ...]
    is_earlier_run: bool
    transformers: tuple[TransformersModel, ...] | None = None
    adapter_settings: dict[str, str] = {}
    sent_frozen: dict[str, str] = {}
    sent_buffers: tuple[str, ...] | None = None
    own_buffers: tuple[str, ...] = ()
    sent_complex: tuple[str, ...] = ()
    inherited: tuple[str, ...] = ()


def save_unshared(state_dir: Path, unshared: Unshared, constants: Arrays) -> None:
    """Save the file, and the small tensors that are not exchanged; StoreError if that fails."""
    if constants:
        tensors = (TensorSpec(name, DTYPE_NAMES[a.dtype], a.shape) for name, a in constants.items())
        save_with_hash(state_dir / CONSTANTS, ModelSpec(tuple(tensors)), constants)
    _save_if_changed(_path(state_dir), msgspec.json.encode(unshared))


def _save_if_changed(path: Path, data: bytes) -> None:
    """Write a file unless it has these bytes, so that a restart needs no room on the disk."""
    with suppress(OSError):
        if read_file(path) == data:
            return
    replace_file(path, [data])


def load_unshared(state_dir: Path) -> Unshared | None:
    """Load the file; None if a version without it has written the directory.

    Raises:
        StoreError: the file is damaged.
    """
    path = _path(state_dir)
    try:
        unshared: Unshared = msgspec.json.decode(read_file(path), type=prepared(Unshared))
        return unshared
    except FileNotFoundError:
        return None
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise StoreError(
            f"{path} cannot be read ({error}): start the peer once, and it writes the file again."
        ) from error


def load_constants(state_dir: Path) -> Arrays:
    """Load the small tensors that are not exchanged; StoreError if that fails."""
    path = state_dir / CONSTANTS
    return read_checkpoint(path, spec_of_file(path), None)


def _path(state_dir: Path) -> Path:
    return state_dir / "unshared.json"

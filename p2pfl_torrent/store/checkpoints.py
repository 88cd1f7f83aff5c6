"""Checkpoints: ``<state>/checkpoints/round-N.safetensors`` has the weights after round N.

``round-0`` has the initial weights of the swarm. Each file is written atomically.

``MappedWeights.check`` checks all stored weights. The database has the hashes of checkpoints. Other
files of weights have theirs in ``NAME.hash``, unless an earlier version has written them.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from io import FileIO
from pathlib import Path

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.errors import DiskFullError, LocalProtocolError, RemoteProtocolError
from p2pfl_torrent.core.model.chunking import (
    Layout,
    TensorSlice,
    checkpoint_layout,
    decode_plain_chunk,
)
from p2pfl_torrent.core.model.tensors import (
    NUMPY_DTYPES,
    Array,
    Arrays,
    ModelHasher,
    ModelSpec,
    array_bytes,
    model_hash,
)
from p2pfl_torrent.store.atomic_files import atomic_file, replace_file
from p2pfl_torrent.store.mapped import map_file, write_all
from p2pfl_torrent.store.page_sums import PageSums
from p2pfl_torrent.store.store_errors import StoreError, storage_error
from p2pfl_torrent.system.files import (
    begin_sync,
    make_directory,
    read_at,
    read_file,
    remove,
    remove_without_waiting,
    wait_for_room,
)
from p2pfl_torrent.system.processes import worker_threads

REMEDY = (
    "start this peer again while another member runs (network.bootstrap), and it takes the current "
    "model from there."
)
READ_AT_A_TIME = 1 << 20  # bytes: few enough to stay in the CPU cache until they are hashed
SYNCED_AT_A_TIME = 16 << 20  # bytes

_NAME = re.compile(r"round-(\d+)\.safetensors")


class CheckpointWriter:
    """Writes a checkpoint file slice by slice.

    Args:
        will_sync: whether the caller waits for the disk afterwards. The disk then begins to write
            while further slices are computed.

    Attributes:
        sums: of the bytes that were hashed.
    """

    def __init__(self, layout: Layout, file: FileIO, *, will_sync: bool = False) -> None:
        self._will_sync = will_sync
        self._unsynced = 0  # bytes
        self._spec = layout.spec
        self._file = file
        header, ordered = layout.plain_header(0)
        write_all(file.fileno(), header, 0)
        self._offsets: dict[int, int] = {}
        offset = len(header)
        for part in ordered:
            self._offsets[part.tensor] = offset
            offset += layout.spec.tensors[part.tensor].nbytes
        self._missing = layout.spec.nbytes  # bytes that were not written yet
        self._hasher = ModelHasher(layout.spec)
        self.sums = PageSums()
        self._unhashed: dict[tuple[int, int], int] = {}  # sizes of slices, by tensor and first byte
        self._advance(0, 0)

    def write_slice(self, part: TensorSlice, rows: Array) -> None:
        """Write the rows of one slice. Each row of the model must be written exactly once.

        Raises:
            LocalProtocolError: the values have another type or shape than the tensor.
        """
        tensor = self._spec.tensors[part.tensor]
        shape = (part.stop - part.start, *tensor.shape[1:]) if tensor.shape else ()
        if rows.shape != shape or rows.dtype != NUMPY_DTYPES[tensor.dtype]:
            raise LocalProtocolError(
                f"{tensor.name!r} is {rows.dtype}{rows.shape}, not {tensor.dtype}{shape}"
            )
        row_bytes = tensor.nbytes // tensor.shape[0] if tensor.shape and tensor.nbytes else 0
        begin = part.start * row_bytes  # of the slice, in the tensor
        write_all(self._file.fileno(), array_bytes(rows), self._offsets[part.tensor] + begin)
        self._missing -= rows.nbytes
        self._unsynced += rows.nbytes
        if self._unsynced >= SYNCED_AT_A_TIME:
            self._begin_sync()
        if not rows.nbytes:
            return
        if (part.tensor, begin) == self._hashed:  # the next to hash: it is still in the CPU cache
            self._hash(np.frombuffer(array_bytes(rows), np.uint8))
        else:
            self._unhashed[part.tensor, begin] = rows.nbytes

    def catch_up(self) -> None:
        """Let the disk begin to store all slices so far, and hash them up to the first gap.

        Slices that were written in the order of the tensors are hashed already. The others are read
        back from the file.
        """
        self._begin_sync()
        while size := self._unhashed.pop(self._hashed, 0):
            index, done = self._hashed
            while size:
                offset = self._offsets[index] + done
                read = read_at(self._file.fileno(), min(READ_AT_A_TIME, size), offset)
                if not read:
                    raise OSError(f"{self._file.name} ends early")
                self._hash(np.frombuffer(read, np.uint8))
                done += len(read)
                size -= len(read)

    def model_hash(self) -> bytes:
        """Return the hash of the model that was written.

        Raises:
            LocalProtocolError: a row is missing.
        """
        self.check_complete()
        if self._unhashed:
            self.catch_up()
        if self._hashed[0] < len(self._spec.tensors):
            raise LocalProtocolError("rows of the checkpoint were written twice, and others never")
        return self._hasher.digest()

    def _begin_sync(self) -> None:
        if self._will_sync and self._unsynced:
            begin_sync(self._file.fileno())
        self._unsynced = 0

    def _hash(self, data: npt.NDArray[np.uint8]) -> None:
        """Hash the next bytes of the model."""
        index, done = self._hashed
        self._hasher.add(data)
        self.sums.add(self._offsets[index] + done, data)
        self._advance(index, done + len(data))

    def _advance(self, index: int, done: int) -> None:
        """Record that the first ``done`` bytes of a tensor and all tensors before it are hashed."""
        tensors = self._spec.tensors
        while index < len(tensors) and done == tensors[index].nbytes:
            index, done = index + 1, 0
        self._hashed = index, done

    def check_complete(self) -> None:
        """Raise LocalProtocolError unless every row was written."""
        if self._missing:
            raise LocalProtocolError(f"{self._missing} bytes of the checkpoint were not written")


@dataclass(frozen=True, slots=True)
class MappedWeights:
    """The weights in a file, which stay readable if it is deleted.

    Attributes:
        arrays: read-only views of the memory-mapped file.
        expected: their model_hash; None if it is unknown.
        is_as_hashed: returns whether the file still has the bytes from which this process has got
            that hash. It is much faster than hashing them again.
    """

    path: Path
    spec: ModelSpec
    arrays: dict[str, Array]
    expected: bytes | None
    is_as_hashed: Callable[[], bool] = lambda: False

    def check(self) -> None:
        """Read all weights once, and raise StoreError if they are damaged."""
        if self.expected is None or self.is_as_hashed():
            return
        if model_hash(self.spec, self.arrays, worker_threads()) != self.expected:
            raise StoreError(f"{self.path} holds other weights than were saved: {REMEDY}")


@dataclass(frozen=True, slots=True)
class RoundResult:
    """The weights with which a round has ended, for readers in other threads.

    Attributes:
        is_solo: whether the round had too few members, so that these are a site's own weights.
    """

    round: int
    model_hash: bytes
    weights: MappedWeights
    is_solo: bool


class Checkpoints:
    """The checkpoints in one state directory.

    Args:
        saves_space: whether to delete all checkpoints but the newest before another is written.
        is_durable: False in a temporary state directory, which need not survive a power cut.

    Attributes:
        directory: contains their files.
        best_round: a round whose checkpoint is never deleted.
        last_result: set by ``share_result``. It is replaced and never changed, so that any thread
            may read it.

    Raises:
        StoreError: the directory cannot be written.
    """

    def __init__(
        self,
        state_dir: Path,
        spec: ModelSpec,
        *,
        saves_space: bool = False,
        is_durable: bool = True,
    ) -> None:
        self.best_round: int | None = None
        self.last_result: RoundResult | None = None
        self._saves_space = saves_space
        self._is_durable = is_durable
        self.directory = state_dir / "checkpoints"
        self._layout = checkpoint_layout(spec)
        self._hashes: dict[int, bytes] = {}  # of the rounds that were written or checked here
        self._sums: dict[tuple[int, bytes | None], PageSums] = {}  # by round and hash
        try:
            make_directory(self.directory)
            for leftover in self.directory.glob("*.tmp"):  # from a crash during a write
                remove(leftover)
        except OSError as error:
            if isinstance(full := storage_error(self.directory, error), DiskFullError):
                raise full from error
            raise StoreError(
                f"{self.directory} cannot be written ({error}): choose another state_dir."
            ) from error

    def path(self, round: int) -> Path:
        """Path of the checkpoint after a round, whether it exists or not."""
        return self.directory / f"round-{round}.safetensors"

    def rounds(self) -> list[int]:
        """Rounds that have a checkpoint, oldest first.

        Raises:
            StoreError: the directory cannot be read.
        """
        return sorted(checkpoint_files(self.directory.parent))

    def save(self, round: int, arrays: Arrays) -> Path:
        """Write a checkpoint atomically and durably, without a second copy of the model in memory.

        Raises:
            StoreError: the disk is full or fails. An older file of that round is unchanged.
        """
        with self.open_writer(round) as writer:
            for part in self._layout.chunks[0].slices:
                writer.write_slice(part, arrays[self._layout.spec.tensors[part.tensor].name])
        return self.path(round)

    @contextmanager
    def open_writer(self, round: int) -> Iterator[CheckpointWriter]:
        """Open a checkpoint to write it slice by slice. The file appears at the end of the block.

        Raises:
            StoreError: the disk is full or fails. After this or any other error in the block, an
                older file of that round is unchanged.
        """
        if self._saves_space:
            for old in [each for each in self.rounds() if each < round][:-1]:
                self._delete(old)
        wait_for_room(self.directory, 2 * self._layout.spec.nbytes)  # chunks may arrive meanwhile
        with atomic_file(self.path(round), is_durable=self._is_durable) as file:
            writer = CheckpointWriter(self._layout, file, will_sync=self._is_durable)
            yield writer
            written = writer.model_hash()
        self._hashes[round] = written
        self._sums = {(round, written): writer.sums}  # older checkpoints are seldom checked

    def load(self, round: int, expected: bytes | None = None) -> dict[str, Array]:
        """Load the weights after a round as read-only views of the memory-mapped file.

        Args:
            expected: their model_hash. Checking it reads all weights once.

        Raises:
            StoreError: there is no checkpoint, or it is damaged.
        """
        weights = self._map(round, expected)
        weights.check()
        if expected is not None:
            self._hashes[round] = expected
        return weights.arrays

    def map(self, round: int) -> MappedWeights:
        """Return weights that were written or checked earlier, so that they can be checked again.

        Raises:
            StoreError: there is no checkpoint, or its header is damaged.
        """
        return self._map(round, self._hashes.get(round))

    def _map(self, round: int, expected: bytes | None) -> MappedWeights:
        return _map(self.path(round), self._layout, expected, self._sums.get((round, expected)))

    def share_result(self, round: int, model_hash: bytes, *, is_solo: bool) -> None:
        """Make a finished round's checkpoint the ``last_result``, unless it cannot be read."""
        with suppress(StoreError):  # the next round finds and reports a damaged checkpoint
            weights = self._map(round, model_hash)
            self.last_result = RoundResult(round, model_hash, weights, is_solo)

    def prune(self, keep: int) -> None:
        """Delete all checkpoints but the ``keep`` newest, and that of the best round."""
        rounds = self.rounds()
        for round in rounds[: max(0, len(rounds) - keep)]:
            self._delete(round)

    def _delete(self, round: int) -> None:
        if round != self.best_round:
            with suppress(PermissionError):  # open in another program: deleted in a later round
                remove_without_waiting(self.path(round))
                self._hashes.pop(round, None)


def checkpoint_files(state_dir: Path) -> dict[int, Path]:
    """Return a state directory's checkpoints by round; StoreError if it cannot be read."""
    directory = state_dir / "checkpoints"
    try:
        matches = [_NAME.fullmatch(entry.name) for entry in directory.iterdir()]
    except FileNotFoundError, NotADirectoryError:
        return {}
    except OSError as error:
        raise storage_error(directory, error) from error
    return {int(match[1]): directory / match[0] for match in matches if match}


def read_checkpoint(path: Path, spec: ModelSpec, expected: bytes | None) -> dict[str, Array]:
    """As ``Checkpoints.load``, but without changing the directory, which a peer may be using.

    Args:
        expected: by default the hash in the file of ``save_hash``, if there is one.
    """
    weights = _map(path, checkpoint_layout(spec), expected or saved_hash(path))
    weights.check()
    return weights.arrays


def map_checkpoint(path: Path, spec: ModelSpec) -> MappedWeights:
    """As ``read_checkpoint``, but without reading the values."""
    return _map(path, checkpoint_layout(spec), None)


def hash_path(path: Path) -> Path:
    """Return the file that has the hash of a file of weights."""
    return path.with_name(f"{path.name}.hash")


def save_hash(path: Path, weights_hash: bytes, *, is_durable: bool = True) -> None:
    """Save the model_hash of a file of weights; StoreError if the disk is full or fails."""
    replace_file(hash_path(path), [weights_hash], is_durable=is_durable)


def saved_hash(path: Path) -> bytes | None:
    """Return what ``save_hash`` has saved; None if there is none, StoreError if that fails."""
    try:
        return read_file(hash_path(path))
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StoreError(f"{hash_path(path)} cannot be read ({error}): delete it.") from error


def _map(
    path: Path, layout: Layout, expected: bytes | None, sums: PageSums | None = None
) -> MappedWeights:
    try:
        file = map_file(path)
        values = decode_plain_chunk(layout, 0, file)
    except (OSError, ValueError, RemoteProtocolError) as error:
        raise StoreError(f"{path} cannot be read ({error}): {REMEDY}") from error
    arrays = {tensor.name: array for tensor, array in zip(layout.spec.tensors, values, strict=True)}
    if sums is None:
        return MappedWeights(path, layout.spec, arrays, expected)
    return MappedWeights(path, layout.spec, arrays, expected, partial(sums.matches, file))

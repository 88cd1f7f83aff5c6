"""Describes a model by its tensors' names, dtypes and shapes, and hashes their values."""

import hashlib
import math
from collections.abc import Mapping
from enum import Enum, auto
from typing import Annotated, cast

import msgspec
import numpy as np
import numpy.typing as npt
from blake3 import blake3

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.kernels import kernel

Array = npt.NDArray[np.generic]
Arrays = Mapping[str, Array]
"""Tensor name -> C-contiguous array of the spec's shape. BF16 is stored as uint16 bits."""

NUMPY_DTYPES: Mapping[str, np.dtype[np.generic]] = {
    "F64": np.dtype("<f8"),
    "F32": np.dtype("<f4"),
    "F16": np.dtype("<f2"),
    "BF16": np.dtype("<u2"),  # numpy has no bfloat16
    "I64": np.dtype("<i8"),
    "I32": np.dtype("<i4"),
    "I16": np.dtype("<i2"),
    "I8": np.dtype("i1"),
    "U8": np.dtype("u1"),
    "BOOL": np.dtype("?"),
}
"""safetensors dtype -> the numpy dtype that stores it."""

FILE_DTYPES: Mapping[str, np.dtype[np.generic]] = {
    **NUMPY_DTYPES,
    **dict.fromkeys(
        ("F8_E4M3", "F8_E4M3FNUZ", "F8_E5M2", "F8_E5M2FNUZ", "F8_E8M0"), np.dtype("u1")
    ),
    "U16": np.dtype("<u2"),
    "U32": np.dtype("<u4"),
    "U64": np.dtype("<u8"),
    "C64": np.dtype("<c8"),
}
"""The same for an exported file, which may also have tensors that are not exchanged."""

DTYPE_NAMES = {dtype: name for name, dtype in NUMPY_DTYPES.items()}
HALF_DTYPES = frozenset({"F16", "BF16"})
FLOAT_DTYPES = frozenset({"F64", "F32", "F16", "BF16"})

MAX_TENSORS = 1 << 16  # a transformer with 100 layers has about 1,600
MAX_DIMENSIONS = 16  # of a tensor
MAX_NAME = 256  # characters of a tensor's name
HASHED_BY_A_THREAD = 64 << 20  # bytes of a model that are worth one more thread
BEST_ROUND = ":best_round"  # one of the tensors of ``shared_metrics``
FROZEN_HASH = "frozen"  # in ``ModelSpec.compared``, the subject of the frozen weights' hash


class TensorSpec(msgspec.Struct, frozen=True, array_like=True):
    """Name, safetensors dtype name and shape of one exchanged tensor."""

    name: Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_NAME)]
    dtype: str
    shape: Annotated[tuple[int, ...], msgspec.Meta(max_length=MAX_DIMENSIONS)]

    @property
    def size(self) -> int:
        """Number of elements; 1 for a 0-d tensor."""
        return math.prod(self.shape)

    @property
    def itemsize(self) -> int:
        """Size of one element in bytes."""
        return NUMPY_DTYPES[self.dtype].itemsize

    @property
    def nbytes(self) -> int:
        """Size of the tensor in bytes."""
        return self.size * self.itemsize

    @property
    def is_float(self) -> bool:
        """Whether the tensor has floats."""
        return self.dtype in FLOAT_DTYPES

    @property
    def takes_maximum(self) -> bool:
        """Whether the largest value counts in place of the mean, which could name no round."""
        return self.dtype == "BOOL" or self.name == BEST_ROUND


class Role(Enum):
    """What changes a tensor. Every stage of a round treats a tensor by its role.

    TRAINED: a parameter. Its change is clipped, gets noise, is coded and is stepped along.
    FROZEN: a parameter that is sent like a trained one, but keeps its exact values for as long as
        no site changes it. A server optimizer takes no step along its change.
    MEASURED: a buffer of floats, such as a running variance or a constant mask. It is sent
        exactly, and its mean lies between the sites' values.
    COUNTED: integers or booleans. They are sent exactly. Integers get the mean, rounded by
        thresholds, and a boolean is true if it is at any site.
    """

    TRAINED = auto()
    FROZEN = auto()
    MEASURED = auto()
    COUNTED = auto()


class ModelSpec(msgspec.Struct, frozen=True, array_like=True):
    """The exchanged tensors of a model: part of the genesis, and the same on every peer.

    Attributes:
        tensors: in exchange order; a tied weight appears once.
        aliases: (other name, canonical name) of each tied weight.
        buffers: names of the tensors that no optimizer changes, such as BatchNorm's running
            statistics and constant masks. The fingerprint does not cover this attribute.
        compared: (subject, value) of what is not exchanged but must be equal at all peers, such as
            the hash of frozen weights. The fingerprint does not cover it either.
        frozen: names of the parameters that need no gradient; likewise.
        controls: names of the control variates, which are coded like parameters, but take no step
            of a server optimizer; likewise.
    """

    tensors: Annotated[tuple[TensorSpec, ...], msgspec.Meta(max_length=MAX_TENSORS)]
    aliases: Annotated[tuple[tuple[str, str], ...], msgspec.Meta(max_length=MAX_TENSORS)] = ()
    buffers: frozenset[str] = frozenset()
    compared: tuple[tuple[str, str], ...] = ()
    frozen: frozenset[str] = frozenset()
    controls: frozenset[str] = frozenset()

    @property
    def nbytes(self) -> int:
        """Size of all exchanged tensors in bytes."""
        return sum(tensor.nbytes for tensor in self.tensors)

    def role(self, tensor: TensorSpec) -> Role:
        """Return what changes a tensor."""
        if not tensor.is_float:
            return Role.COUNTED
        if tensor.name in self.buffers:
            return Role.MEASURED
        return Role.FROZEN if tensor.name in self.frozen else Role.TRAINED

    def is_trained(self, tensor: TensorSpec) -> bool:
        """Whether a tensor is a parameter, which a site may train even if it is frozen now.

        Only these have a change that can be sent, averaged or used as a gradient. For all others
        the values themselves are exchanged.
        """
        return tensor.is_float and tensor.name not in self.buffers

    def is_count(self, tensor: TensorSpec) -> bool:
        """Whether a tensor has integers of the model, which get the weighted mean."""
        return not (tensor.is_float or tensor.takes_maximum or tensor.name in self.controls)

    def is_half_parameter(self, tensor: TensorSpec) -> bool:
        """Whether a tensor is a parameter of 16 bits."""
        return tensor.dtype in HALF_DTYPES and self.is_trained(tensor)

    @property
    def float_buffers(self) -> list[str]:
        """Names of the buffers that contain floats, in exchange order."""
        return [t.name for t in self.tensors if t.is_float and t.name in self.buffers]

    def fingerprint(self) -> str:
        """Hex SHA-256 over names, dtypes, shapes and aliases."""
        return hashlib.sha256(msgspec.json.encode((self.tensors, self.aliases))).hexdigest()

    def validate(self) -> None:
        """Raise a ConfigError that names the tensor, unless all tensors can be exchanged."""
        if not self.tensors:
            raise ConfigError("The model has no tensor to exchange: check include and exclude.")
        if len(self.tensors) > MAX_TENSORS:
            raise ConfigError(f"The model has more than {MAX_TENSORS} tensors: exclude some.")
        seen: set[str] = set()
        for tensor in self.tensors:
            if tensor.name in seen:
                raise ConfigError(f"Tensor {tensor.name!r} appears twice in the model.")
            if not 1 <= len(tensor.name) <= MAX_NAME or not _is_encodable(tensor.name):
                raise ConfigError(
                    f"Tensor {tensor.name!r} needs a name of 1 to {MAX_NAME} Unicode characters."
                )
            if tensor.name == "__metadata__":
                raise ConfigError("A safetensors file reserves the name '__metadata__': rename it.")
            if len(tensor.shape) > MAX_DIMENSIONS:
                raise ConfigError(
                    f"Tensor {tensor.name!r} has more than {MAX_DIMENSIONS} dimensions."
                )
            if tensor.dtype not in NUMPY_DTYPES:
                raise ConfigError(
                    f"Tensor {tensor.name!r} has dtype {tensor.dtype}, which cannot be exchanged: "
                    f"exclude it or use one of {', '.join(NUMPY_DTYPES)}."
                )
            if any(side < 0 for side in tensor.shape):
                raise ConfigError(f"Tensor {tensor.name!r} has a negative dimension.")
            seen.add(tensor.name)


def _is_encodable(name: str) -> bool:
    """Whether a name can be encoded as UTF-8. Python strings may contain lone surrogates."""
    try:
        name.encode()
    except UnicodeEncodeError:
        return False
    return True


def check_arrays(spec: ModelSpec, arrays: Arrays) -> None:
    """Raise a ConfigError that names the tensor, unless the arrays match the spec exactly."""
    for tensor in spec.tensors:
        array = arrays.get(tensor.name)
        if array is None:
            raise ConfigError(f"Tensor {tensor.name!r} is missing.")
        if array.shape != tensor.shape or array.dtype != NUMPY_DTYPES[tensor.dtype]:
            raise ConfigError(
                f"Tensor {tensor.name!r} is {array.dtype}{list(array.shape)}, "
                f"expected {NUMPY_DTYPES[tensor.dtype]}{list(tensor.shape)} ({tensor.dtype})."
            )
    unknown = arrays.keys() - {tensor.name for tensor in spec.tensors}
    if unknown:
        raise ConfigError(f"Tensor {min(unknown)!r} is not part of the model.")


def array_bytes(array: Array) -> bytes | memoryview:
    """Return an array's bytes in C order, without a copy if it is contiguous."""
    if not array.size:
        return b""
    flat = np.ascontiguousarray(array).reshape(-1)
    return memoryview(flat.view(np.uint8))


def is_changed(array: Array, before: Array) -> bool:
    """Whether two arrays of one dtype and shape differ in any bit."""
    ours, theirs = (np.frombuffer(array_bytes(each), np.uint8) for each in (array, before))
    return not np.array_equal(ours[:64], theirs[:64]) or not np.array_equal(ours, theirs)


def model_hash(spec: ModelSpec, arrays: Arrays, threads: int = 1) -> bytes:
    """Return a 32-byte BLAKE3 hash of the spec's fingerprint and all values in exchange order."""
    hasher = ModelHasher(spec, threads)
    for tensor in spec.tensors:
        hasher.add(arrays[tensor.name])
    return hasher.digest()


class ModelHasher:
    """Computes ``model_hash`` from parts: rows of tensors, added in exchange order."""

    def __init__(self, spec: ModelSpec, threads: int = 1) -> None:
        threads = min(threads, 1 + spec.nbytes // HASHED_BY_A_THREAD)
        self._hasher = blake3(spec.fingerprint().encode(), max_threads=threads)

    def add(self, rows: Array) -> None:
        """Add the next rows."""
        self._hasher.update(array_bytes(rows))

    def digest(self) -> bytes:
        """Return the hash of all rows."""
        return self._hasher.digest()


@kernel
def widen_halves(dtype: str, values: Array) -> npt.NDArray[np.float32]:
    """Convert BF16 or F16 to float32, which is exact."""
    if dtype == "BF16":
        return bfloat16_to_float32(cast("npt.NDArray[np.uint16]", values))
    return values.astype(np.float32, copy=False)


@kernel
def narrow_floats(dtype: str, values: npt.NDArray[np.float32]) -> Array:
    """Round to BF16 or F16: to nearest, ties to even; infinite if too large."""
    if dtype == "BF16":
        return float32_to_bfloat16(values)
    with np.errstate(over="ignore"):
        return values.astype(np.float16)


def bfloat16_to_float32(bits: npt.NDArray[np.uint16]) -> npt.NDArray[np.float32]:
    """Convert exactly: a bfloat16 is the upper half of a float32."""
    return np.left_shift(bits, 16, dtype=np.uint32).view(np.float32)


def float32_to_bfloat16(values: npt.NDArray[np.float32]) -> npt.NDArray[np.uint16]:
    """Round to nearest, ties to even; NaN stays NaN."""
    # np.ascontiguousarray would turn a 0-d array into a 1-d one.
    bits = np.asarray(values, dtype=np.float32, order="C").view(np.uint32)
    rounded = (bits + np.uint32(0x7FFF) + ((bits >> np.uint32(16)) & np.uint32(1))) >> np.uint32(16)
    quiet = np.where(np.isnan(values), (bits >> np.uint32(16)) | np.uint32(0x40), rounded)
    return quiet.astype(np.uint16)


def float64_to_bfloat16(values: npt.NDArray[np.float64]) -> npt.NDArray[np.uint16]:
    """Round once to nearest, ties to even; NaN stays NaN.

    Rounding to float32 first could move a value onto a tie, which would then be rounded the wrong
    way. So the step to float32 rounds to odd (Boldo & Melquiond 2008), which avoids ties.
    """
    with np.errstate(over="ignore"):
        nearest = np.asarray(values, dtype=np.float64).astype(np.float32)
    back = nearest.astype(np.float64)
    bits = nearest.view(np.uint32)
    bits = bits - (np.abs(back) > np.abs(values))  # the next float32 towards zero
    odd = np.where(back != values, bits | np.uint32(1), bits).astype(np.uint32)
    exact = np.where(np.isfinite(values), odd, nearest.view(np.uint32))
    return float32_to_bfloat16(exact.view(np.float32))

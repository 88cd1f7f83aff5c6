"""Reads the bytes of any tensor, also of a quantised, sharded or offloaded one, and sums them."""

import hashlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils import dlpack

from p2pfl_torrent.learning.device_copies import read_tensors
from p2pfl_torrent.learning.wrappers import name_unwrapper

ROW = 1021  # words of 8 bytes that give one sum; odd, so that flipping every sign changes the sum
ROWS_AT_A_TIME = 8192  # on an accelerator, which needs 67 MB for their products
DIGITS = 16


def array_view(on_cpu: torch.Tensor) -> np.ndarray[Any, Any]:
    """Return an array that shares a tensor's memory. It is invalid once the tensor is resized.

    ``Tensor.numpy`` makes a storage unresizable for good, which breaks torch's quantisation. DLPack
    gives a second storage for the same memory, so the program's tensor stays as it was.
    """
    if not on_cpu.untyped_storage().data_ptr():  # DLPack does not check that there is memory
        return on_cpu.clone().numpy()
    capsule = dlpack.to_dlpack(on_cpu)  # type: ignore[attr-defined]  # public, but not in __all__
    return dlpack.from_dlpack(capsule).numpy()


def is_sharded(tensor: torch.Tensor) -> bool:
    """Whether a tensor is a DTensor."""
    return hasattr(tensor, "device_mesh")


def whole_tensor(tensor: Any) -> torch.Tensor:
    """Return all values of a tensor. If it is sharded, every rank must call this."""
    if is_sharded(tensor):
        if tensor.device.type != tensor.device_mesh.device_type:  # offloaded; NCCL refuses it
            tensor = tensor.to(tensor.device_mesh.device_type)
        tensor = tensor.full_tensor()
    whole: torch.Tensor = tensor
    return whole


def byte_parts(tensor: Any) -> Iterator[torch.Tensor]:
    """Yield the bytes that this process has of a tensor, as vectors on the tensor's device."""
    if is_sharded(tensor):
        yield from byte_parts(tensor.to_local())
    elif hasattr(tensor, "__tensor_flatten__"):  # made of other tensors, as in torchao
        for name in tensor.__tensor_flatten__()[0]:
            yield from byte_parts(getattr(tensor, name))
    elif tensor.is_nested:
        for part in tensor.unbind():
            yield from byte_parts(part)
    elif tensor.layout != torch.strided:
        yield from byte_parts(tensor.to_dense())
    elif tensor.is_quantized:
        yield from byte_parts(tensor.dequantize())
    elif tensor.numel():
        flat = tensor.detach().resolve_conj().resolve_neg().contiguous().reshape(-1)
        yield flat.as_strided(flat.shape, (1,)).view(torch.uint8)  # one value may have any stride


def has_values(tensor: torch.Tensor) -> bool:
    """Whether a tensor's values can be read: it is neither lazy nor on the meta device."""
    return not (nn.parameter.is_lazy(tensor) or tensor.is_meta)


def shapes_of(tensors: Iterable[torch.Tensor]) -> list[tuple[int, ...]]:
    """Return the shapes of the tensors that have one."""
    return [tuple(tensor.shape) for tensor in tensors if not nn.parameter.is_lazy(tensor)]


def checksum(tensor: torch.Tensor) -> str:
    """Return a hex checksum of ``byte_parts``, which is the same on every device.

    It finds mistakes, not forgeries. Each row of words is reduced on the tensor's device to a sum
    with odd factors, which is several times faster than a hash, and changes with any single word.
    """
    return checksums([(None, tensor)])[None]


def checksums[K](items: Iterable[tuple[K, torch.Tensor]]) -> dict[K, str]:
    """Return each key with its tensor's ``checksum``, without waiting for a device after each."""
    hashers = {}
    factors_on = cache(torch.from_numpy(_factors()).to)

    def reduced_parts() -> Iterator[tuple[K, torch.Tensor]]:
        for key, tensor in items:
            hashers[key] = hashlib.sha256()
            for part in byte_parts(tensor):
                end = len(part) - len(part) % (8 * ROW)
                if end:
                    body = part[:end].clone() if part.storage_offset() % 8 else part[:end]
                    rows = body.view(torch.int64).view(-1, ROW)
                    yield key, _row_sums(rows, factors_on(rows.device))
                yield key, part[end:]

    for key, values in read_tensors(reduced_parts()):
        hashers[key].update(array_view(values).data)
    return {key: hasher.hexdigest()[:DIGITS] for key, hasher in hashers.items()}


def _row_sums(rows: torch.Tensor, factors: torch.Tensor) -> torch.Tensor:
    if rows.is_cpu:  # without the products in memory
        return torch.from_numpy(np.einsum("ij,j->i", array_view(rows), _factors()))
    return torch.cat([(some * factors).sum(1) for some in torch.split(rows, ROWS_AT_A_TIME)])


@cache
def _factors() -> np.ndarray[Any, np.dtype[np.int64]]:
    digest = hashlib.shake_128(b"factors").digest(8 * ROW)
    return np.asarray(np.frombuffer(digest, "<i8") | 1, np.int64)


class OffloadedTensors:
    """The values that Accelerate keeps outside a model, as ``device_map`` asks for."""

    def __init__(self, model: nn.Module) -> None:
        unwrapped = name_unwrapper(model)
        self._maps: dict[str, Any] = {}
        for path, module in model.named_modules(remove_duplicate=False):
            hook = vars(module).get("_hf_hook")
            for each in getattr(hook, "hooks", [hook]):
                if getattr(each, "weights_map", None) is not None:
                    self._maps[unwrapped(f"{path}.") if path else ""] = each.weights_map

    def load(self, name: str, tensor: torch.Tensor) -> torch.Tensor:
        """Return a tensor with its values; itself if it has them, or if they are not known."""
        if tensor.is_meta:
            for prefix in sorted(filter(name.startswith, self._maps), key=len, reverse=True):
                with suppress(KeyError):
                    found: torch.Tensor = self._maps[prefix][name.removeprefix(prefix)]
                    return found.to(tensor.dtype)
        return tensor

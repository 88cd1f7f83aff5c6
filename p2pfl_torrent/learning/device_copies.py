"""Copies many tensors between a GPU and the host, without waiting for the GPU after each.

torch waits after every copy unless the host's memory is pinned. Pinning a whole model would take
up to twice its size for good, since torch rounds pinned blocks up and keeps them. So the values
pass through one small pinned buffer, and the host waits when that is full.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import Self

import torch

BUFFER_BYTES = 32 << 20
PIECE_BYTES = 4 << 20  # a device needs this much to reorder a piece, as for ``channels_last``
ALIGNMENT = 64  # bytes; enough for any dtype

QUEUED_TYPES = {"cuda"}
"""The types of devices whose copies are queued. Others get torch's plain copies."""


class DeviceCopies:
    """A block at whose end all added copies are done, for every stream and thread.

    A device's first copy follows all work that was queued on it before, on any stream. The peer
    needs that, since the program may train on another stream than the one that the caller has.
    """

    def __init__(self) -> None:
        self._buffer: torch.Tensor | None = None
        self._used = 0  # bytes of the buffer
        self._devices: set[torch.device] = set()
        self._arriving: list[tuple[torch.Tensor, torch.Tensor]] = []  # targets, and their slots

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.finish()

    @property
    def is_finished(self) -> bool:
        """Whether all copies so far are done."""
        return not self._used

    def add(self, target: torch.Tensor, source: torch.Tensor) -> None:
        """Begin ``target.copy_(source)`` for dense tensors of one shape.

        The caller's further operations on a device see the values at once; the host sees them
        after ``finish``. A source may be freed when this returns.
        """
        device = source.device if target.is_cpu else target.device
        if device.type not in QUEUED_TYPES or not (target.is_cpu or source.is_cpu):
            target.copy_(source)
            return
        if device not in self._devices:
            self._devices.add(device)
            _wait_for([device])
        for target_piece, source_piece in _pieces(target, source):
            if target.is_cpu:
                slot = self._reserve(like=source_piece)
                slot.copy_(source_piece, non_blocking=True)
                self._arriving.append((target_piece, slot))
            else:
                slot = self._reserve(like=target_piece)
                slot.copy_(source_piece)
                target_piece.copy_(slot, non_blocking=True)

    def to_device(
        self, source: torch.Tensor, device: torch.device | str, dtype: torch.dtype
    ) -> torch.Tensor:
        """Return a copy of a tensor on a device, as by ``add``; itself if it is there already."""
        if source.device == torch.device(device):
            return source.to(dtype)
        target = torch.empty(source.shape, dtype=dtype, device=device)
        self.add(target, source)
        return target

    def finish(self) -> None:
        """Wait until all copies so far are done."""
        if self.is_finished:
            return
        _wait_for(self._devices)
        for target, slot in self._arriving:
            target.copy_(slot)
        self._arriving.clear()
        self._used = 0

    def _reserve(self, like: torch.Tensor) -> torch.Tensor:
        """Return an unused part of the buffer, with a tensor's shape and dtype."""
        if self._buffer is None:
            self._buffer = _pinned_bytes(BUFFER_BYTES)
        if self._used + like.nbytes > len(self._buffer):
            self.finish()
        slot = self._buffer[self._used : self._used + like.nbytes]
        self._used += like.nbytes + -like.nbytes % ALIGNMENT
        return slot.view(like.dtype).view(like.shape)


def read_tensors[K](items: Iterable[tuple[K, torch.Tensor]]) -> Iterator[tuple[K, torch.Tensor]]:
    """Yield each key with its tensor's values on the CPU, in order. CPU tensors are not copied.

    It takes items only as the results are used, up to ``BUFFER_BYTES`` and one tensor ahead.
    """
    copies = DeviceCopies()
    results = []
    size = 0
    for key, tensor in items:
        values = tensor.detach()
        if not values.is_cpu:
            values = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
            copies.add(values, tensor.detach())
        results.append((key, values))
        size += values.nbytes
        if copies.is_finished or size >= BUFFER_BYTES:
            copies.finish()
            yield from results
            results.clear()
            size = 0
    copies.finish()
    yield from results


@contextmanager
def between_streams(model: torch.nn.Module) -> Iterator[None]:
    """Run a block after all earlier work on the model's devices, and before all later work."""
    _wait_for(each.device for each in model.parameters())
    try:
        yield
    finally:
        _wait_for(each.device for each in model.parameters())


def _wait_for(devices: Iterable[torch.device]) -> None:
    """Return when these devices have done the work of all their streams."""
    for device in set(devices):
        if device.type in QUEUED_TYPES:
            torch.get_device_module(device).synchronize(device)


def _pinned_bytes(size: int) -> torch.Tensor:
    return torch.empty(size, dtype=torch.uint8, device="cpu", pin_memory=True)  # torch caches it


def _pieces(
    target: torch.Tensor, source: torch.Tensor
) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yield views that cut both tensors alike, into pieces of at most ``PIECE_BYTES``."""
    size = max(target.nbytes, source.nbytes)
    if size > PIECE_BYTES:
        axis = next(axis for axis, length in enumerate(target.shape) if length > 1)
        rows = max(1, PIECE_BYTES * target.shape[axis] // size)
        targets = torch.split(target, rows, axis)
        sources = torch.split(source, rows, axis)
        for parts in zip(targets, sources, strict=True):
            yield from _pieces(*parts)
    elif size:
        yield target, source

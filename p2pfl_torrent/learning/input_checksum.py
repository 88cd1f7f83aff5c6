"""Computes a checksum of the samples that a model is scored on, to compare sites' test data."""

import hashlib
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import torch
from torch import nn

from p2pfl_torrent.core.round_report import CHECKSUM_MODULUS
from p2pfl_torrent.learning.forward_passes import ForwardHook, tensors_in


class InputChecksum:
    """Adds up the hashes of the rows of a model's first input tensor.

    So the order and the batches do not matter, and the checksums of parts add up to the whole's.

    Attributes:
        samples: the number of rows; 0 if no input could be read, as in compiled code.
    """

    def __init__(self) -> None:
        self.samples = self.value = 0
        self._entries: set[int] = set()  # the ids of the modules whose inputs count

    @contextmanager
    def watching(self, model: nn.Module) -> Iterator[None]:
        """Add the inputs during the block: the model's, or those of the first part to be called."""
        self._entries = {id(model), *map(id, model.children())}
        hook = ForwardHook(self._add)
        try:
            yield
        finally:
            hook.remove()

    def _add(self, module: nn.Module, arguments: object) -> None:
        if torch.compiler.is_compiling() or id(module) not in self._entries:
            return
        keywords = sys._getframe(1).f_locals.get("kwargs")  # torch gives a global hook none
        if (batch := next(tensors_in((arguments, keywords)), None)) is None:
            return
        self._entries = {id(module)}
        with suppress(RuntimeError, TypeError):  # such as a sparse tensor
            for row in batch.detach().cpu().to(torch.promote_types(batch.dtype, torch.float32)):
                # Without a copy, numpy() would make the program's tensor unresizable.
                digest = hashlib.sha256(row.clone().numpy().tobytes()).digest()
                self.value = (self.value + int.from_bytes(digest, "big")) % CHECKSUM_MODULUS
                self.samples += 1

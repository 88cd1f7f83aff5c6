"""Finds the length of an epoch in the first step."""

import math
from collections.abc import Iterator
from contextlib import suppress

from torch import nn
from torch.utils.data.dataloader import _BaseDataLoaderIter

from p2pfl_torrent.learning.forward_passes import tensors_in
from p2pfl_torrent.learning.program_watch import instances_of


class FirstBatches:
    """The inputs of the first module to be trained.

    Attributes:
        has_trained: whether any module has had a forward pass, even one without visible inputs.
    """

    def __init__(self) -> None:
        self.has_trained = False
        self.passes = 0
        self._entry = 0  # the module's id
        self._shape: tuple[int, ...] = ()
        self._has_tokens = False

    def add(self, module: nn.Module, arguments: object) -> None:
        self.has_trained = True
        if not self._entry and (batch := next(tensors_in(arguments), None)) is not None:
            self._entry = id(module)
            self._shape = () if batch.is_nested else tuple(batch.shape[:2])
            self._has_tokens = batch.dim() == 2 and not batch.is_floating_point()
        self.passes += id(module) == self._entry

    def lengths(self, samples: int, ranks: int) -> Iterator[int]:
        """Yield the steps of an epoch with its short last batch, and without.

        The samples may be in the first dimension, in the second, or in both, as tokens are. Further
        passes may have further samples, or the same ones again.
        """
        for size in (*self._shape, math.prod(self._shape)) if self._shape else ():
            yield from self._steps_for(samples, size * ranks)

    def token_lengths(self, samples: int, ranks: int) -> Iterator[int]:
        """Yield those of ``lengths`` in which each token is a sample, if the input has tokens."""
        if self._has_tokens and self._shape:
            yield from self._steps_for(samples, math.prod(self._shape) * ranks)

    def _steps_for(self, samples: int, in_pass: int) -> Iterator[int]:
        for passes in (self.passes, 1) if in_pass else ():
            steps = samples / (in_pass * passes)
            yield from (math.ceil(steps), math.floor(steps))


def loader_lengths(samples: int, *, of_any_data: bool) -> list[int]:
    """Return the steps in a pass of each ``DataLoader`` that the process has begun to read.

    Args:
        of_any_data: whether a loader counts although its data set has not ``samples`` entries. It
            may have rows of tokens, but it may also belong to another site in this process.
    """
    found = []
    for iterator in instances_of(_BaseDataLoaderIter):
        with suppress(AttributeError, TypeError, NotImplementedError):  # such as a stream
            batches, taken = len(iterator), iterator._num_yielded
            if 0 < taken < batches:  # more than one are accumulated, or fetched ahead
                is_other_data = len(iterator._dataset) != samples
                lengths = [math.ceil(batches / taken), batches // taken, batches]
                if of_any_data or not is_other_data:
                    found.append((is_other_data, lengths))
    return [length for _, lengths in sorted(found) for length in lengths]

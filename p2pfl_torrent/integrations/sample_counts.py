"""Finds out how many samples a data loader trains on."""

from collections.abc import Sized
from dataclasses import dataclass
from typing import Any

from p2pfl_torrent.learning.ranks.rank_group import count_ranks


@dataclass(frozen=True, slots=True)
class SampleCount:
    """The number of different samples of a site, over all its ranks.

    Attributes:
        doubt: why the number may be wrong, as a clause; empty if it is certain.
    """

    count: int
    doubt: str = ""


def count_samples(
    loader: Any, *, ranks: int = 1, batches: float | None = None
) -> SampleCount | None:
    """Return the samples of a loader of torch or Accelerate; None if its data have no length.

    Args:
        ranks: how many have such a loader, if the trainer may not have divided the data among them.
        batches: how many of them the trainer takes in an epoch.
    """
    data = getattr(loader, "dataset", None)
    if _is_a(data, "IterableDatasetShard"):  # its length is that of one rank's part
        data = getattr(data, "dataset", None)
    if (size := _length(data)) is None:
        return None
    if _is_a(data, "IterableDataset"):
        return SampleCount(size)
    sampler, is_divided, batch_size = _sampler_of(loader)
    found = _count_drawn(sampler, size, batch_size)
    if ranks > 1 and not is_divided:
        return SampleCount(found.count, "each rank has a loader of its own")
    shuffles = not _is_a(sampler, "SequentialSampler") and getattr(sampler, "shuffle", True)
    if batches is not None and batch_size and batches < len(loader) and not shuffles:
        return SampleCount(int(batches) * batch_size * ranks)  # the same ones in every epoch
    return found


def _count_drawn(sampler: Any, size: int, batch_size: int | None) -> SampleCount:
    if batch_size is None:
        return SampleCount(size, "the loader does not make its batches in the usual way")
    if _is_a(sampler, "SubsetRandomSampler") or isinstance(sampler, (list, tuple, range)):
        return SampleCount(len(set(map(int, getattr(sampler, "indices", sampler)))))
    if _is_a(sampler, "WeightedRandomSampler"):
        drawn = int((sampler.weights > 0).sum())
    elif _is_a(sampler, "DistributedSampler"):  # a program may use it to give each site a part
        drawn = min(len(sampler.dataset), len(sampler) * count_ranks())
    elif _is_a(sampler, "SequentialSampler") or _is_a(sampler, "RandomSampler"):
        drawn = len(sampler.data_source)
    else:
        drawn = _length(sampler) or 0
        if drawn < size:
            return SampleCount(drawn or size, f"a {type(sampler).__name__} chooses the samples")
    if _is_a(sampler, "DistributedSampler") or (_length(sampler) or 0) >= min(size, drawn):
        return SampleCount(min(size, drawn))
    return SampleCount(len(sampler), f"a {type(sampler).__name__} draws only some in an epoch")


def _sampler_of(loader: Any) -> tuple[Any, bool, int | None]:
    """Return the sampler inside all wrappers, whether ranks divide it, and the batch size."""
    sampler: Any = getattr(loader, "batch_sampler", None)
    sampler = getattr(loader, "sampler", None) if sampler is None else sampler
    is_divided, batch_size = False, None
    while True:
        is_divided |= _is_a(sampler, "DistributedSampler")
        if _is_a(sampler, "BatchSamplerShard"):
            sampler = sampler.batch_sampler
        elif _is_a(sampler, "DistributedSamplerWrapper"):
            sampler = sampler.dataset._sampler
        elif _is_a(sampler, "BatchSampler") and hasattr(sampler, "sampler"):
            sampler, batch_size = sampler.sampler, getattr(sampler, "batch_size", None)
        else:
            return sampler, is_divided, batch_size


def _is_a(value: object, name: str) -> bool:
    """``isinstance`` by the name of the class, whose library may be missing."""
    return any(kind.__name__ == name for kind in type(value).__mro__)


def _length(value: object) -> int | None:
    try:
        return len(value) if isinstance(value, Sized) else None
    except TypeError, NotImplementedError:  # a wrapper of a stream
        return None

"""Tells apart tensors that lie in one storage, as the weights of cuDNN's recurrent layers do."""

from collections import defaultdict
from collections.abc import Iterable

import torch


class TensorMemory:
    """The memory of some tensors. ``tensor in memory`` says whether a tensor has a part of it."""

    def __init__(self, tensors: Iterable[torch.Tensor]) -> None:
        self._spans: defaultdict[object, list[range]] = defaultdict(list)
        for tensor in tensors:
            storage, span = _place(tensor)
            self._spans[storage].append(span)

    def __contains__(self, tensor: torch.Tensor) -> bool:
        storage, span = _place(tensor)
        others = self._spans.get(storage, ())
        return any(each.start < span.stop and span.start < each.stop for each in others)


def _place(tensor: torch.Tensor) -> tuple[object, range]:
    """Return a key for a tensor's storage, and the bytes in it from its first value to its last."""
    try:
        address = tensor.untyped_storage().data_ptr()
        steps = zip(tensor.shape, tensor.stride(), strict=True)
        length = 1 + sum(max(0, side - 1) * stride for side, stride in steps)
        begin = int(tensor.storage_offset()) * tensor.element_size()
    except RuntimeError, ValueError:  # sharded, sparse, or without a shape yet
        return id(tensor), range(1)
    if not address:
        return (None if tensor.numel() == 0 else id(tensor)), range(1)
    return (tensor.device, address), range(begin, begin + length * tensor.element_size())

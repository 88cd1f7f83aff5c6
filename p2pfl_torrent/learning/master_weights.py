"""Writes an average into an optimizer's master weights, which would otherwise undo it."""

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import nn

from p2pfl_torrent.learning.program_watch import (
    parameters_of,
)
from p2pfl_torrent.learning.weight_copies import HALVES, Pair
from p2pfl_torrent.learning.weight_sample import is_plain, spaced_values


def find_master_weights(optimizers: Sequence[Any], model: nn.Module) -> list[Pair]:
    """Return the copies that equal the model's parameters in every value, apart from their dtype.

    They are in an optimizer's state, or they are the float32 tensors that it trains in place of
    parameters of 16 bits. A trained copy of the same dtype may be a private model, and is left out.
    """
    trained = [each for each in model.parameters() if each.requires_grad and is_plain(each)]
    pairs = [pair for each in optimizers for pair in _in_state(each, trained)]
    if halves := [each for each in trained if each.dtype in HALVES]:
        own = set(model.parameters())
        wide = [p for p in parameters_of(optimizers) if p not in own and p.dtype == torch.float32]
        pairs += _in_order(halves, wide)
    return pairs


@torch.inference_mode()  # tensors that were made in this mode can be written only in it
def refresh_master_weights(pairs: Sequence[Pair]) -> None:
    """Give the copies their parameters' present values."""
    for parameter, copy in pairs:
        copy.copy_(parameter)


def _in_state(optimizer: Any, parameters: Sequence[torch.Tensor]) -> Iterator[Pair]:
    """Yield the entries of the keys under which every parameter with a state has a copy."""
    state = getattr(optimizer, "state", None)
    if not isinstance(state, dict):
        return
    entries = [(each, state[each]) for each in parameters if isinstance(state.get(each), dict)]
    for key in entries[0][1] if entries else ():
        pairs = [(parameter, entry.get(key)) for parameter, entry in entries]
        # Zeros equal any fresh state.
        if all(_is_exact_copy(*pair) for pair in pairs) and any(each.any() for each, _ in pairs):
            yield from pairs


def _in_order(parameters: Sequence[torch.Tensor], candidates: list[torch.Tensor]) -> list[Pair]:
    """Return a copy for each parameter; nothing if one has none. Equal ones are paired in order."""
    pairs = []
    for parameter in parameters:
        place = next(
            (n for n, each in enumerate(candidates) if _is_exact_copy(parameter, each)), None
        )
        if place is None:
            return []
        pairs.append((parameter, candidates.pop(place)))
    return pairs


def _is_exact_copy(parameter: torch.Tensor, copy: Any) -> bool:
    if not is_plain(copy) or copy.shape != parameter.shape:
        return False
    if not spaced_values(copy).to(parameter.dtype).equal(spaced_values(parameter)):
        return False  # which is the usual answer, so it must be cheap
    return bool(copy.to(parameter).equal(parameter))

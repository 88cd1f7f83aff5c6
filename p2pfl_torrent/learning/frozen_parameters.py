"""Finds the frozen part of a model, and describes it so that peers can compare theirs."""

import hashlib
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn

from p2pfl_torrent.learning.state import named_tensors, trainable_names
from p2pfl_torrent.learning.tensor_bytes import (
    OffloadedTensors,
    array_view,
    byte_parts,
    checksum,
    checksums,
    has_values,
    is_sharded,
    whole_tensor,
)
from p2pfl_torrent.learning.weight_sample import CASTS, spaced_values
from p2pfl_torrent.learning.wrappers import name_unwrapper

HASH_DIGITS = 16  # finds mistakes; a dishonest peer could announce any hash anyway
ROUNDINGS = 4  # times a dtype's precision, by which merging and unmerging may move a tensor

_UNUSED = ".original_module."  # PEFT's frozen copy of a module that it trains, such as a new head
_LORA_FACTOR = re.compile(r"(\.lora(?:_embedding)?_)([AB])(?=\.)")


def frozen_names(model: nn.Module, *, inspects_layers: bool = True) -> list[str]:
    """Return the names of the parameters that need no gradient, and of quantised layers' tensors.

    Args:
        inspects_layers: if False, take only those layers' parameters; see ``RunRules``.
    """
    layers = _packed_layers(model) if inspects_layers else set()
    unwrapped = name_unwrapper(model)
    frozen = {
        unwrapped(name)
        for name, parameter in model.named_parameters(remove_duplicate=False)
        if not parameter.requires_grad
    }

    def is_frozen(name: str) -> bool:  # bitsandbytes adds entries such as `weight.absmax`
        return name in frozen or ("." in name and is_frozen(name.rpartition(".")[0]))

    return [n for n in named_tensors(model) if is_frozen(n) or n.rpartition(".")[0] in layers]


def _packed_layers(model: nn.Module) -> set[str]:
    """Return the names of the layers that are frozen and quantised.

    GPTQ and AWQ keep weights in buffers, and bitsandbytes adds scales to the state_dict.
    """
    unwrapped, layers = name_unwrapper(model), set()
    for path, module in model.named_modules(remove_duplicate=False):
        own = {**module._parameters, **module._buffers}
        tensors = {name: tensor for name, tensor in own.items() if tensor is not None}
        is_trained = any(tensor.requires_grad for tensor in tensors.values())
        if not is_trained and any(_is_packed(*each) for each in tensors.items()):
            layers.add(unwrapped(f"{path}.").removesuffix("."))
    return layers


def _is_packed(name: str, tensor: torch.Tensor) -> bool:
    is_narrow = not tensor.is_floating_point() or tensor.dtype.itemsize == 1
    return "weight" in name and is_narrow and tensor.dtype != torch.bool and tensor.dim() > 1


def hash_tensors(model: nn.Module, names: Iterable[str], *, inspects_layers: bool = True) -> str:
    """Return a hex hash of these tensors, without those that have no effect on the model.

    If the model is sharded, every rank must call this.

    Args:
        inspects_layers: if False, skip offloaded values and cover idle adapters; see ``RunRules``.
    """
    tensors, hasher, offloaded = named_tensors(model), hashlib.sha256(), OffloadedTensors(model)
    used = _used(names)
    idle = _idle_factors(model, used, tensors) if inspects_layers else set()
    for name in used:
        tensor = offloaded.load(name, tensors[name]) if inspects_layers else tensors[name]
        hasher.update(f"{name} {tensor.dtype} {list(tensor.shape)}".encode())
        if not tensor.is_meta and name not in idle:
            for part in byte_parts(whole_tensor(tensor)):
                hasher.update(array_view(part.cpu()).data)
    return hasher.hexdigest()[:HASH_DIGITS]


def effective_names(model: nn.Module, names: Iterable[str]) -> list[str]:
    """Return the tensors whose values ``hash_tensors`` covers. Every rank must call this too."""
    used = _used(names)
    idle = _idle_factors(model, used, named_tensors(model))
    return [name for name in used if name not in idle]


def _used(names: Iterable[str]) -> list[str]:
    return sorted(name for name in names if _UNUSED not in f".{name}")


def _idle_factors(
    model: nn.Module, names: Sequence[str], tensors: Mapping[str, torch.Tensor]
) -> set[str]:
    """Return the factors of LoRA whose other factor is frozen at zero, as in DPO's reference."""
    trained, idle = trainable_names(model), set()
    for name in names:
        other = _LORA_FACTOR.sub(lambda found: found[1] + "AB"[found[2] == "A"], name)
        if other != name and other in tensors and other not in trained:
            if has_values(tensors[other]) and not whole_tensor(tensors[other]).any():
                idle.add(name)
    return idle


class FrozenWatch:
    """Finds frozen tensors that have changed, by their values.

    A tensor's version counter would miss a write through ``.data`` or numpy. Offloaded tensors are
    read only once. Rounding is no change if it comes from a cast, or from merging an adapter into
    its layer and unmerging it again.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._checksums: dict[str, str] = {}  # of this rank's shards
        self._samples: dict[str, torch.Tensor | None] = {}

    def watch(self, names: Sequence[str]) -> dict[str, str]:
        """Note these tensors' values, and return the checksums of the whole tensors.

        If the model is sharded, every rank must call this.
        """
        tensors, offloaded, whole = named_tensors(self._model), OffloadedTensors(self._model), {}
        for name in names:
            if has_values(tensor := offloaded.load(name, tensors[name])):
                self._checksums[name] = whole[name] = checksum(tensor)
                self._samples[name] = _sample(tensor)
                if is_sharded(tensor):
                    whole[name] = checksum(whole_tensor(tensor))
        return whole

    def changed(self, names: Sequence[str]) -> list[str]:
        """Return those of these tensors that have changed or gone since ``watch``."""
        tensors = named_tensors(self._model)
        watched = [name for name in names if name in self._checksums]
        gone = [name for name in watched if name not in tensors]
        present = (name for name in watched if name in tensors)
        now = checksums((name, tensors[name]) for name in present if has_values(tensors[name]))
        changed = [name for name, value in now.items() if value != self._checksums[name]]
        harmless = self._harmless(changed, tensors) if changed else []
        for name in harmless:
            self._checksums[name] = now[name]
            self._samples[name] = _sample(tensors[name])
        return gone + [name for name in changed if name not in harmless]

    def _harmless(self, names: Sequence[str], tensors: Mapping[str, torch.Tensor]) -> list[str]:
        trained = trainable_names(self._model)
        merging = _prefixes(self._model, lambda layer: "merged" in dir(layer))  # PEFT and loralib
        renorming = _prefixes(self._model, _renorms_rows)
        harmless = []
        for name in (name for name in names if name not in trained):
            before = self._samples[name]
            after = _sample(tensors[name])
            if before is None or after is None or before.shape != after.shape:
                continue
            is_unmerged = name.startswith(merging) and _is_close(before, after)
            if is_unmerged or _is_cast(before, after) or name.startswith(renorming):
                harmless.append(name)
        return harmless


def _is_cast(before: torch.Tensor, after: torch.Tensor) -> bool:
    """Whether a cast, also there and back, explains a change of these samples."""
    if before.dtype == after.dtype and before.equal(after):  # then other values have changed
        return False
    return any(before.to(cast).to(after.dtype).equal(after) for cast in CASTS)


def _is_close(before: torch.Tensor, after: torch.Tensor) -> bool:
    precision = max(torch.finfo(each.dtype).eps for each in (before, after))
    error = (after.double() - before.double()).norm()
    return bool(error <= ROUNDINGS * precision * before.double().norm())


def _renorms_rows(layer: nn.Module) -> bool:
    """Whether a layer shortens rows in place when it reads them, which changes no output."""
    return isinstance(layer, (nn.Embedding, nn.EmbeddingBag)) and layer.max_norm is not None


def _sample(tensor: Any) -> torch.Tensor | None:
    """Return a few of this rank's values; None unless they are plain floats."""
    tensor = tensor.to_local() if is_sharded(tensor) else tensor
    is_plain = type(tensor) is torch.Tensor and tensor.layout is torch.strided
    if not is_plain or tensor.is_nested or tensor.dtype not in CASTS:
        return None
    return spaced_values(tensor).nan_to_num(posinf=0, neginf=0)


def _prefixes(model: nn.Module, is_wanted: Callable[[nn.Module], bool]) -> tuple[str, ...]:
    unwrapped = name_unwrapper(model)
    modules = model.named_modules(remove_duplicate=False)
    return tuple(
        unwrapped(f"{path}.".removeprefix(".")) for path, each in modules if is_wanted(each)
    )


def frozen_tasks(model: nn.Module) -> dict[str, Callable[[Sequence[str]], Any]]:
    """Return by name the work on frozen tensors in which all ranks of a site take part."""
    watch = FrozenWatch(model)
    return {
        "hash": partial(hash_tensors, model),
        "plain hash": partial(hash_tensors, model, inspects_layers=False),
        "effective": partial(effective_names, model),
        "watch": watch.watch,
        "changed": watch.changed,
    }

"""Finds the frozen part of a model, and describes it so that peers can compare theirs."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

import torch
from torch import nn

from p2pfl_torrent.learning.sharding import whole_tensor
from p2pfl_torrent.learning.state import named_tensors
from p2pfl_torrent.learning.wrappers import name_unwrapper

HASH_DIGITS = 16  # finds mistakes; a dishonest peer could announce any hash anyway
MAX_SETTINGS, MAX_SETTING = 32, 64  # of adapters, and characters of each: they are in the genesis

_UNUSED = ".original_module."  # PEFT's frozen copy of a module that it trains, such as a new head


def frozen_names(model: nn.Module) -> list[str]:
    """Return the names of the parameters that need no gradient, with their quantisation state."""
    unwrapped = name_unwrapper(model)
    frozen = {
        unwrapped(name).replace("_checkpoint_wrapped_module.", "")
        for name, parameter in model.named_parameters(remove_duplicate=False)
        if not parameter.requires_grad
    }

    def is_frozen(name: str) -> bool:  # bitsandbytes adds entries such as `weight.absmax`
        return name in frozen or ("." in name and is_frozen(name.rpartition(".")[0]))

    return list(filter(is_frozen, named_tensors(model)))


def hash_tensors(model: nn.Module, names: Iterable[str]) -> str:
    """Return a hex hash of these tensors, without those that the model never uses.

    If the model is sharded, every rank must call this.
    """
    tensors, hasher = named_tensors(model), hashlib.sha256()
    for name in sorted(name for name in names if _UNUSED not in f".{name}"):
        tensor = tensors[name]
        hasher.update(f"{name} {tensor.dtype} {list(tensor.shape)}".encode())
        if not tensor.is_meta:  # offloaded
            values = whole_tensor(tensor).detach().cpu().contiguous().reshape(-1)
            hasher.update(values.view(torch.uint8).numpy().data)
    return hasher.hexdigest()[:HASH_DIGITS]


def adapter_settings(model: nn.Module) -> dict[str, str]:
    """Return the settings of PEFT's adapters that change their effect but not their tensors.

    Those that are off are left out, because other versions of PEFT may lack them.
    """
    found = {}
    for module in model.modules():
        configs = vars(module).get("peft_config")
        for adapter, config in configs.items() if isinstance(configs, dict) else ():
            for key, value in getattr(config, "__dict__", {}).items():
                if value and ("alpha" in key or "scaling" in key or key == "use_rslora"):
                    found[f"{key} of the adapter {adapter!r}"[:MAX_SETTING]] = _as_text(value)
    return dict(sorted(found.items())[:MAX_SETTINGS])


def _as_text(value: object) -> str:
    if isinstance(value, dict):
        text = ", ".join(f"{key}: {_as_text(each)}" for key, each in sorted(value.items()))
    else:
        text = str(value).removesuffix(".0")
    return text if len(text) <= MAX_SETTING else hashlib.sha256(text.encode()).hexdigest()

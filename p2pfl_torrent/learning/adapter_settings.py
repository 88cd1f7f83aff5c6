"""Reads the settings of a model's PEFT adapters, without importing PEFT."""

import hashlib
from collections.abc import Callable, Iterator
from typing import Any

from torch import nn

from p2pfl_torrent.core.terms.meanings import OF_ADAPTER
from p2pfl_torrent.learning.wrappers import name_unwrapper

MAX_SETTINGS = 32  # they are in the genesis
MAX_SETTING = 64  # characters of a setting's subject, and of its value


def adapter_settings(model: nn.Module, is_private: Callable[[str], bool]) -> dict[str, str]:
    """Return the settings that change the adapters' effect but not their tensors, by subject.

    Those that are off are left out, because other versions of PEFT may lack them.

    Args:
        is_private: given a tensor's name. An adapter that has only such tensors is left out.
    """
    unwrapped = name_unwrapper(model)
    found = {}
    for path, module, adapter, config in _adapters(model):
        own = [unwrapped(name) for name in _parameters_of(adapter, module, path)]
        if own and all(map(is_private, own)):
            continue
        for key, value in getattr(config, "__dict__", {}).items():
            if value and ("alpha" in key or "scaling" in key or key == "use_rslora"):
                found[f"{key}{OF_ADAPTER}{adapter!r}"[:MAX_SETTING]] = _as_text(value)
    return dict(sorted(found.items())[:MAX_SETTINGS])


def adapter_kinds(model: nn.Module) -> set[str]:
    """Return PEFT's names for the kinds of a model's adapters, such as "LORA"."""
    kinds = (getattr(config, "peft_type", "") for *_, config in _adapters(model))
    return {str(getattr(kind, "value", kind)) for kind in kinds}


def inactive_names(model: nn.Module) -> set[str]:
    """Return the parameters of the adapters that are switched off, such as DPO's reference."""
    unwrapped = name_unwrapper(model)
    names: set[str] = set()
    for path, module, adapter, _ in _adapters(model):
        active = vars(module).get("active_adapter", adapter)
        if adapter not in ([active] if isinstance(active, str) else active):
            names.update(map(unwrapped, _parameters_of(adapter, module, path)))
    return names


def _adapters(model: nn.Module) -> Iterator[tuple[str, nn.Module, str, Any]]:
    """Yield the path and the module that have an adapter, its name and its configuration."""
    for path, module in model.named_modules():
        configs = vars(module).get("peft_config")
        if isinstance(configs, dict):
            for adapter, config in configs.items():
                yield path, module, adapter, config


def _parameters_of(adapter: str, module: nn.Module, path: str) -> Iterator[str]:
    """Yield the paths of an adapter's parameters, in which PEFT repeats its name."""
    for name, _ in module.named_parameters(path):
        if adapter in name.removeprefix(path).split("."):
            yield name


def _as_text(value: object) -> str:
    if isinstance(value, dict):
        text = ", ".join(f"{key}: {_as_text(each)}" for key, each in sorted(value.items()))
    else:
        text = str(value).removesuffix(".0")
    return text if len(text) <= MAX_SETTING else hashlib.sha256(text.encode()).hexdigest()

"""Finds out how PEFT saves a model's adapter, so that ``export`` can do it without the model."""

import json
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import nn

from p2pfl_torrent.learning.state import named_tensors, trainable_names
from p2pfl_torrent.learning.tensor_bytes import has_values
from p2pfl_torrent.learning.wrappers import name_unwrapper

PEFT_PREFIX = "base_model.model."  # of a base model's tensors in an adapter's file

# These change the base when the adapter is made, in a way that loading it does not repeat.
_UNREPEATABLE_INITS = ("pissa_niter", "corda", "loftq", "lora_ga")


@dataclass(frozen=True, slots=True)
class AdapterFile:
    """The contents of an adapter's file.

    Attributes:
        path: of the module that has the adapter, with a final dot; empty for the whole model.
        names: for each name in the file, the name of that tensor in the model.
        constants: further tensors of the file, which are not in the model's state_dict.
        problem: why no such file can be written from the model's tensors; empty if one can.
    """

    path: str
    names: Mapping[str, str] = field(default_factory=dict)
    constants: Mapping[str, torch.Tensor] = field(default_factory=dict)
    problem: str = ""


class _UnfitError(Exception):
    """The message is ``AdapterFile.problem``."""


def adapter_files(model: nn.Module) -> Iterator[AdapterFile]:
    """Yield a file for each module that has adapters of PEFT."""
    if "peft" not in sys.modules:
        return
    unwrapped = name_unwrapper(model)
    outer: list[str] = []
    for path, module in model.named_modules():
        prefix = f"{path}." if path else ""
        if not _has_adapters(module) or any(map(prefix.startswith, outer)):
            continue
        outer.append(prefix)
        try:
            yield _adapter_file(module, unwrapped(prefix))
        except _UnfitError as error:
            yield AdapterFile(unwrapped(prefix), problem=str(error))
        except Exception as error:  # noqa: BLE001 - this must not keep a site from training
            problem = f"PEFT could not list its tensors ({type(error).__name__}: {error})"
            yield AdapterFile(unwrapped(prefix), problem=problem)


def _has_adapters(module: nn.Module) -> bool:
    is_injected = isinstance(vars(module).get("peft_config"), dict)
    return is_injected or isinstance(module, sys.modules["peft"].PeftModel)


def _adapter_file(module: Any, path: str) -> AdapterFile:
    peft, state, trained = sys.modules["peft"], named_tensors(module), trainable_names(module)
    adapter = _active_adapter(module)
    init = str(getattr(module.peft_config[adapter], "init_lora_weights", ""))
    if init.startswith(_UNREPEATABLE_INITS):
        raise _UnfitError(f"init_lora_weights={init!r} has changed the base model")
    saved = peft.get_peft_model_state_dict(
        module, dict(state), adapter, save_embedding_layers=False
    )
    names, constants = {}, {}
    by_memory = {_memory(tensor): name for name, tensor in reversed(state.items())}
    for key, tensor in saved.items():
        if (name := by_memory.get(_memory(tensor)) or _prompt_with(tensor, state)) is not None:
            names[key] = name
        else:
            constants[key] = tensor.detach()
    held = {_memory(state[name]) for name in names.values()}
    for name in _further_names(module, state, trained):
        owners = set(name.split(".")).intersection(module.peft_config)
        if _memory(state[name]) in held:
            continue
        if not owners:
            names[name] = name  # PEFT loads any tensor of the base that the file has
        elif adapter in owners and name in trained:
            raise _UnfitError(f"PEFT saves what it computes from {name!r}, not that tensor")
    prefix = "" if isinstance(module, peft.PeftModel) else PEFT_PREFIX
    if module.peft_config[adapter].is_prompt_learning:  # its base is not inside a tuner
        names = {key: name for key, name in names.items() if key in saved or name in trained}
    return AdapterFile(
        path,
        {prefix + key: path + name for key, name in names.items()},
        {prefix + key: tensor for key, tensor in constants.items()},
    )


def _active_adapter(module: Any) -> str:
    active = getattr(module, "active_adapters", None) or list(module.peft_config)
    names = list(active() if callable(active) else active)
    if len(names) != 1:
        raise _UnfitError(f"{len(names)} adapters are active, and a file holds one")
    return str(names[0])


def _further_names(
    module: nn.Module, state: Mapping[str, torch.Tensor], trained: set[str]
) -> list[str]:
    """Return the tensors in which the model may differ from the base that it was made from."""
    resized = _new_vocabulary(module)
    statistics = ("running_mean", "running_var")
    return [
        name
        for name, tensor in state.items()
        if name in trained
        or name.endswith(statistics)
        or (resized in tensor.shape[:1] and has_values(tensor))
    ]


def _new_vocabulary(module: nn.Module) -> int | None:
    """Return the number of tokens if ``resize_token_embeddings`` has changed it."""
    config = getattr(module, "config", None)
    size = getattr(config, "vocab_size", None)
    earlier = {vars(part).get("vocab_size", size) for part in module.modules()}
    if (source := getattr(config, "name_or_path", "")) and (file := _config_file(source)):
        earlier.add(json.loads(file.read_text(encoding="utf-8")).get("vocab_size", size))
    return size if earlier != {size} else None


def _config_file(source: str) -> Path | None:
    """Return the config.json that a model was loaded with, if it is on this machine."""
    if Path(source).is_dir():
        return file if (file := Path(source, "config.json")).is_file() else None
    try:
        cached = sys.modules["huggingface_hub"].try_to_load_from_cache(source, "config.json")
    except ValueError:  # a directory that no longer exists
        return None
    return Path(cached) if isinstance(cached, str) else None


def _prompt_with(values: torch.Tensor, state: Mapping[str, torch.Tensor]) -> str | None:
    """Return the name of the prompt that has these values: PEFT saves a copy of it."""
    prompts = (name for name in state if name.startswith("prompt_encoder."))
    return next((name for name in prompts if torch.equal(state[name].cpu(), values.cpu())), None)


def _memory(tensor: torch.Tensor) -> object:
    """Return a key that is equal for two names of one tensor."""
    is_plain = type(tensor) in (torch.Tensor, nn.Parameter) and tensor.layout == torch.strided
    if is_plain and has_values(tensor) and tensor.numel():
        return tensor.data_ptr(), tensor.shape, tensor.stride()
    return id(tensor)

"""Finds the models of the library transformers in a model, and works out what they would load."""

import re
import sys
import warnings
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from pprint import pformat
from typing import Any

import torch
from torch import nn

from p2pfl_torrent.learning.wrappers import name_unwrapper

Shapes = Mapping[str, tuple[int, ...]]

# The keys of a configuration that change a model's outputs, and that no tensor's shape shows.
_SETTING = re.compile(
    r"(_act|activation|activation_function|_eps|_epsilon|attention_heads|n_heads?|num_heads"
    r"|rope_theta|rope_parameters|is_decoder|sliding_window|tie_word_embeddings)$"
)


def inner_models(model: nn.Module) -> Iterator[dict[str, Any]]:
    """Yield the fields of a ``TransformersModel`` for each such model, outer ones first."""
    kind = getattr(sys.modules.get("transformers.modeling_utils"), "PreTrainedModel", None)
    if kind is None:
        return
    unwrapped = name_unwrapper(model)
    adapted = {id(part) for part in _with_adapters(model)}
    for path, module in model.named_modules(remove_duplicate=False):
        if not isinstance(module, kind):
            continue
        own = next(each for each in type(module).__mro__ if not each.__name__.startswith("FSDP"))
        is_from_library = own.__module__.startswith("transformers.")
        if is_from_library and not hasattr(sys.modules["transformers"], own.__name__):
            continue  # a part that no loader builds by itself, such as T5's encoder
        config = getattr(module, "config", None)
        yield {
            "path": unwrapped(f"{path}.") if path else "",
            "class_name": own.__name__ if is_from_library else "",
            "model_type": str(getattr(config, "model_type", "")),
            "base_prefix": str(module.base_model_prefix),
            "has_adapter": any(id(part) in adapted for part in module.modules()),
            "settings": _settings(config),
            "version": str(sys.modules["transformers"].__version__),
        }


def _with_adapters(model: nn.Module) -> Iterator[nn.Module]:
    """Yield the layers that PEFT has replaced, and the models that get a learned prompt."""
    for module in model.modules():
        if "prompt_encoder" in module._modules and "base_model" in module._modules:
            yield from module.get_submodule("base_model").modules()
        elif any(kind.__module__.startswith("peft.") for kind in type(module).__mro__):
            yield module


def _settings(config: object) -> dict[str, str]:
    values = getattr(config, "__dict__", {})
    return {key: pformat(values[key], width=1000) for key in filter(_SETTING.search, values)}


@dataclass(frozen=True, slots=True)
class EmptyModel:
    """What ``from_pretrained`` builds from a folder's ``config.json``, before it loads a file.

    Attributes:
        shapes: of its tensors, by name.
        needed: groups of tied names. A file must have one name of each group.
        base_prefix, settings, version: as in ``TransformersModel``.
    """

    shapes: Shapes
    needed: list[list[str]]
    base_prefix: str
    settings: dict[str, str]
    version: str

    def lacking(self, given: Shapes) -> list[str]:
        """Return the tensors that would keep random values with such a file."""
        loaded = set(map(self._own_name, given))
        return [names[0] for names in self.needed if loaded.isdisjoint(names)]

    def resized(self, given: Shapes) -> list[str]:
        """Return the file's tensors that have another shape here."""
        return [
            n for n, shape in given.items() if self.shapes.get(self._own_name(n), shape) != shape
        ]

    def ignored(self, given: Iterable[str]) -> list[str]:
        """Return the file's tensors for which this model has no place."""
        return [name for name in given if self._own_name(name) not in self.shapes]

    def _own_name(self, name: str) -> str:
        """Add or remove the base model's prefix, as the loader does."""
        prefix = f"{self.base_prefix}."
        has_base = any(each.startswith(prefix) for each in self.shapes)
        may_remove = not (has_base and self.version.startswith("4."))
        if may_remove and name.startswith(prefix) and name.removeprefix(prefix) in self.shapes:
            return name.removeprefix(prefix)
        return prefix + name if prefix + name in self.shapes else name


def build_empty(folder: Path, class_name: str, num_labels: int = 0) -> EmptyModel | None:
    """Build a class of transformers without memory; None if that is impossible on this machine.

    No code from the folder is run. ``num_labels``, unless 0, replaces that of the folder.
    """
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            model = _build(folder, class_name, num_labels)
    except Exception:  # noqa: BLE001 - the library may be missing, and each model has its own errors
        return None
    state = model.state_dict(keep_vars=True)
    # Programs often build an encoder without the pooler, which is then unused.
    optional = [r"(^|\.)pooler\.", *(getattr(model, "_keys_to_ignore_on_load_missing", None) or ())]
    tied: dict[int, list[str]] = {}
    for name, tensor in state.items():
        if not any(re.search(pattern, name) for pattern in optional):
            tied.setdefault(id(tensor), []).append(name)
    shapes = {name: tuple(tensor.shape) for name, tensor in state.items()}
    return EmptyModel(
        shapes,
        list(tied.values()),
        model.base_model_prefix,
        _settings(model.config),
        sys.modules["transformers"].__version__,
    )


def _build(folder: Path, class_name: str, num_labels: int) -> Any:
    import transformers  # an extra, and slow to import

    kind = getattr(transformers, class_name)
    if class_name.startswith("Auto"):
        config = transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)
        make = partial(kind.from_config, config, trust_remote_code=False)
    else:
        config = kind.config_class.from_json_file(folder / "config.json")
        make = partial(kind, config)
    if num_labels:
        config.num_labels = num_labels
    with torch.device("meta"):
        model = make()
    model.tie_weights()
    return model

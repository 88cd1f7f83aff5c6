"""Finds the names of the classes that a model carries with it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from torch import nn

from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.learning.state import named_tensors, trainable_names
from p2pfl_torrent.learning.tensor_bytes import has_values

_ATTRIBUTES = ("id2label", "class_to_idx", "class_names", "label_names")
_SETTINGS = ("config", "_hparams", "pretrained_cfg")  # of transformers, Lightning and timm


def class_labels(model: nn.Module, spec: ModelSpec) -> dict[str, Any]:
    """Return the model's labels by attribute, unless this site has a private head for them."""
    found: dict[str, Any] = {}
    for settings in _settings(model):
        for name in _ATTRIBUTES:
            labels = settings.get(name)
            if isinstance(labels, (Mapping, list, tuple)) and not _are_placeholders(labels):
                found.setdefault(name, labels)
    private = _private_sizes(model, spec) if found else set()
    return {name: labels for name, labels in found.items() if len(labels) not in private}


def _settings(model: nn.Module) -> Iterator[Mapping[str, Any]]:
    for module in model.modules():
        for holder in (module, *map(vars(module).get, _SETTINGS)):
            yield holder if isinstance(holder, Mapping) else getattr(holder, "__dict__", {})


def _are_placeholders(labels: Any) -> bool:
    names = labels.values() if isinstance(labels, Mapping) else labels
    return all(str(name) == f"LABEL_{index}" for index, name in enumerate(names))


def _private_sizes(model: nn.Module, spec: ModelSpec) -> set[int]:
    """Return the numbers of outputs of the layers that are trained, but not exchanged."""
    names = trainable_names(model) - {t.name for t in spec.tensors} - dict(spec.aliases).keys()
    private = [tensor for name, tensor in named_tensors(model).items() if name in names]
    return {tensor.shape[0] for tensor in private if has_values(tensor) and tensor.ndim}

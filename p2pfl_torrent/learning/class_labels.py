"""Finds the names of the classes that a model or a data set carries with it."""

from collections.abc import Iterator, Mapping
from typing import Any

from torch import nn

from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.learning.state import named_tensors, trainable_names
from p2pfl_torrent.learning.tensor_bytes import has_values

_ATTRIBUTES = ("id2label", "class_to_idx", "class_names", "label_names")
_MAX_WRAPPERS = 8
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


def classes_of_data(loader: object) -> Mapping[Any, Any] | None:
    """Return the ``class_to_idx`` of a loader's data set, also inside subsets and lists of them."""
    data: Any = loader
    for _ in range(_MAX_WRAPPERS):
        if isinstance(classes := getattr(data, "class_to_idx", None), Mapping):
            return classes
        parts = getattr(data, "datasets", data)
        is_list = isinstance(parts, (list, tuple)) and len(parts) > 0
        data = parts[0] if is_list else getattr(data, "dataset", None)
    return None


def has_private_head(model: nn.Module, spec: ModelSpec, classes: int) -> bool:
    """Whether a layer that stays at this site may be the head for so many classes."""
    return classes in _private_sizes(model, spec)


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

"""Describes what decides the shared weights' meaning: the layers' settings and extra state.

A stride or a number of heads changes no tensor's shape. Dropout, a momentum or ``batch_first``
changes no weight's meaning, so sites may differ in these. Only attributes that all supported
versions of torch have are read.
"""

import dataclasses
import enum
import hashlib
import io
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence, Set
from functools import cache
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn

from p2pfl_torrent.learning.norm_layers import is_norm
from p2pfl_torrent.learning.state import extra_states, named_tensors
from p2pfl_torrent.learning.tensor_bytes import checksum, has_values, is_sharded
from p2pfl_torrent.learning.wrappers import name_unwrapper

_CONVOLUTION = "stride padding dilation groups padding_mode"
_POOLING = "kernel_size stride padding ceil_mode"
SETTINGS: Mapping[str, str] = {
    "Conv1d Conv2d Conv3d": _CONVOLUTION,
    "ConvTranspose1d ConvTranspose2d ConvTranspose3d": f"{_CONVOLUTION} output_padding",
    "MaxPool1d MaxPool2d MaxPool3d": f"{_POOLING} dilation",
    "AvgPool1d AvgPool2d AvgPool3d": f"{_POOLING} count_include_pad divisor_override",
    "LPPool1d LPPool2d": "norm_type kernel_size stride ceil_mode",
    "AdaptiveAvgPool1d AdaptiveAvgPool2d AdaptiveAvgPool3d": "output_size",
    "AdaptiveMaxPool1d AdaptiveMaxPool2d AdaptiveMaxPool3d": "output_size",
    "ZeroPad1d ZeroPad2d ZeroPad3d ConstantPad1d ConstantPad2d ConstantPad3d": "padding value",
    "ReflectionPad1d ReflectionPad2d ReflectionPad3d": "padding",
    "ReplicationPad1d ReplicationPad2d ReplicationPad3d": "padding",
    "CircularPad1d CircularPad2d CircularPad3d": "padding",
    "Upsample": "scale_factor mode align_corners",  # its size may follow a site's pictures
    "PixelShuffle PixelUnshuffle ChannelShuffle": "upscale_factor downscale_factor groups",
    "BatchNorm1d BatchNorm2d BatchNorm3d SyncBatchNorm LayerNorm RMSNorm": "eps",
    "InstanceNorm1d InstanceNorm2d InstanceNorm3d": "eps",
    "GroupNorm": "num_groups eps",
    "LocalResponseNorm": "size alpha beta k",
    "MultiheadAttention": "num_heads add_zero_attn",
    "TransformerEncoderLayer TransformerDecoderLayer": "norm_first activation",
    "RNN RNNCell": "nonlinearity",
    "Embedding EmbeddingBag": "max_norm mode",
    "Identity ReLU ReLU6 GELU SiLU Mish SELU Tanh Sigmoid LogSigmoid Softsign GLU PReLU": "",
    "Hardswish Hardsigmoid Tanhshrink": "",
    "LeakyReLU ELU CELU Softplus": "negative_slope alpha beta",
    "Hardtanh Hardshrink Softshrink Threshold RReLU": "min_val max_val lambd threshold lower upper",
}
"""The attributes to compare, by the names of classes in ``torch.nn``. Some lack a few of them."""

_OUTPUTS = ("Identity()", "Sigmoid()", "LogSigmoid()")  # a site's loss may take logits instead
_USUAL = {"dilation": 1, "groups": 1, "padding_mode": "zeros", "output_padding": 0, "eps": 1e-5}

DIGITS = 12
MAX_DEPTH = 32  # ends a state that contains itself


def layer_settings(model: nn.Module, shared: Collection[str]) -> dict[str, str]:
    """Return a description of each shared layer by its path, in the model's order.

    Args:
        shared: the names of the tensors that are equal at all sites.
    """
    layers = _SharedLayers(model, shared)
    texts = dict(layers.describe(model, "", is_shared=True))
    last = layers.after_weights
    return {path: text for path, text in texts.items() if not (path in last and text in _OUTPUTS)}


class _SharedLayers:
    """Walks a model. A layer without tensors is shared if its neighbours with tensors are."""

    def __init__(self, model: nn.Module, shared: Collection[str]) -> None:
        self._unwrapped = name_unwrapper(model)
        self._with_tensors = _prefixes(named_tensors(model))
        self._with_shared = _prefixes(shared)
        self._has_passed_weights = False
        self.after_weights: set[str] = set()  # the paths of the layers since the last tensors

    def describe(
        self, module: nn.Module, path: str, *, is_shared: bool
    ) -> Iterator[tuple[str, str]]:
        if next(module.parameters(recurse=False), None) is not None:
            self.after_weights.clear()
        self.after_weights.add(self._unwrapped(path).removesuffix("."))
        if is_shared and (text := _describe(module)):
            yield self._unwrapped(path).removesuffix("."), text
        children = {f"{path}{name}.": child for name, child in module.named_children()}
        # A norm layer may stay at the site, and yet be a part of the common network.
        votes = [None if is_norm(child) else self._is_shared(at) for at, child in children.items()]
        for index, (child_path, child) in enumerate(children.items()):
            own = self._is_shared(child_path)
            if own is None:
                # The first layers of a model may adapt it to the site's data.
                is_input = isinstance(module, nn.Sequential) and not self._has_passed_weights
                own = is_shared and not is_input and all(_neighbours(votes, index))
            yield from self.describe(child, child_path, is_shared=own)
            self._has_passed_weights |= bool(self._is_shared(child_path))

    def _is_shared(self, path: str) -> bool | None:
        """Whether a module has any shared tensor; None if it has no tensors."""
        prefix = self._unwrapped(path)
        return prefix in self._with_shared if prefix in self._with_tensors else None


def _neighbours(votes: list[bool | None], index: int) -> list[bool]:
    """Return the nearest vote on each side that has one."""
    sides = (reversed(votes[:index]), votes[index + 1 :])
    nearest = (next((vote for vote in side if vote is not None), None) for side in sides)
    return [vote for vote in nearest if vote is not None]


def _prefixes(names: Iterable[str]) -> set[str]:
    return {name[: end + 1] for name in names for end, each in enumerate(name) if each == "."}


@cache
def _attributes() -> dict[type, list[str]]:
    return {
        getattr(nn, name): attributes.split()
        for names, attributes in SETTINGS.items()
        for name in names.split()
    }


def _describe(layer: Any) -> str:
    """Return a text such as ``Conv2d(stride=2, padding=1)``; empty unless torch's code runs it."""
    kind: Any = next((each for each in type(layer).__mro__ if each in _attributes()), None)
    # torch's layers for quantisation-aware training have a forward of their own.
    if kind is None or not _is_of_torch(type(layer).forward):
        return ""
    values = {name: _plain(getattr(layer, name, None)) for name in _attributes()[kind]}
    if values.get("padding") == "valid":
        values["padding"] = 0
    elif values.get("padding") == "same":
        sides = zip(layer.dilation, layer.kernel_size, strict=True)
        values["padding"] = _plain([dilation * (size - 1) / 2 for dilation, size in sides])
    settings = (f"{name}={value}" for name, value in values.items() if _is_notable(name, value))
    name = "BatchNorm" if "BatchNorm" in kind.__name__ else kind.__name__
    return f"{name}({', '.join(settings)})"


def _is_of_torch(forward: object) -> bool:
    return str(getattr(forward, "__module__", "")).startswith(("torch.nn.", "torch.ao."))


def _is_notable(name: str, value: object) -> bool:
    return value is not None and value is not False and value != _USUAL.get(name)


def _plain(value: Any) -> Any:
    """Return one form for all spellings of a setting, such as 2, 2.0 and (2, 2)."""
    if hasattr(value, "tolist"):
        value = value.tolist()
    if isinstance(value, (tuple, list)):
        items = tuple(map(_plain, value))
        return items[0] if len(set(items)) == 1 else items
    if isinstance(value, float) and value.is_integer():
        return int(value)
    if callable(value):  # an activation, as a function or a module
        return getattr(value, "__name__", type(value).__name__).lower()
    return value


def extra_state_hashes(model: nn.Module) -> dict[str, str]:
    """Return a hash of each module's extra state, by its name in the state_dict."""
    return {name: _digest(value, 0)[:DIGITS] for name, value in extra_states(model).items()}


def _digest(value: object, depth: int) -> str:
    text = _as_text(value, depth + 1) if depth < MAX_DEPTH else ""
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()


def _as_text(value: Any, depth: int) -> str:
    """Return a text that is equal in all processes. Of an unknown object, only the class counts."""
    if isinstance(value, torch.Tensor):
        is_readable = has_values(value) and not is_sharded(value)
        return f"{value.dtype} {list(value.shape)} {checksum(value)}" if is_readable else ""
    if hasattr(value, "tolist"):
        value = value.tolist()
    elif isinstance(value, io.BytesIO):
        value = value.getvalue()
    elif isinstance(value, SimpleNamespace):
        value = vars(value)
    elif dataclasses.is_dataclass(value):
        value = {each.name: getattr(value, each.name, None) for each in dataclasses.fields(value)}
    if value is None or isinstance(value, (str, bytes, int, float, complex, enum.Enum)):
        return repr(value)
    if isinstance(value, Mapping):
        return "".join(sorted(_digest(pair, depth) for pair in value.items()))
    if isinstance(value, Set):
        return "".join(sorted(_digest(each, depth) for each in value))
    if isinstance(value, Sequence):
        return "".join(_digest(each, depth) for each in value)
    return type(value).__name__

"""Hashes what modules add to the state_dict by ``get_extra_state``."""

from __future__ import annotations

import dataclasses
import enum
import hashlib
import io
from collections.abc import Mapping, Sequence, Set
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn

from p2pfl_torrent.learning.state import extra_states
from p2pfl_torrent.learning.tensor_bytes import checksum, has_values, is_sharded

DIGITS = 12
MAX_DEPTH = 32  # ends a state that contains itself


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

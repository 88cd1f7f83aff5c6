"""Chooses the tensors of an exported file, and their names."""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from p2pfl_torrent.core.errors import P2PFLError, quoted
from p2pfl_torrent.core.model.tensors import DTYPE_NAMES, Array, Arrays, ModelSpec
from p2pfl_torrent.core.record.entries import weights_spec
from p2pfl_torrent.learning.export.base_files import BaseFiles
from p2pfl_torrent.store.unshared_tensors import (
    StoredAdapter,
    UnsharedTensor,
    load_constants,
)
from p2pfl_torrent.wording import some_of

ADAPTER_FILE = "adapter_model.safetensors"  # the name under which PEFT looks for an adapter
SAVE_IT_YOURSELF = "save it in your program, with save_pretrained"

# How PEFT names the tensors of LoRA and its like in a file: without the adapter's name.
_ADAPTER_NAME = re.compile(
    r"\.modules_to_save\.default(?=\.)|(?<=\.lora_magnitude_vector)\.default\.weight$"
    r"|\.default(?=\.|$)"
)


class ExportError(P2PFLError):
    """The model cannot be exported; the message says what to do."""


@dataclass(frozen=True, slots=True)
class ExportedTensor:
    """A tensor whose values are read when they are written.

    Attributes:
        in_swarm: its name in the swarm; empty if it is not exchanged.
    """

    dtype: str
    shape: tuple[int, ...]
    read: Callable[[], Array]
    in_swarm: str = ""


Tensors = dict[str, ExportedTensor]


def exchanged_tensors(spec: ModelSpec, arrays: Arrays) -> Tensors:
    """Return a checkpoint's tensors under all their names, without the swarm's own state."""
    names = {tensor.name: tensor.name for tensor in weights_spec(spec).tensors} | dict(spec.aliases)
    return {name: _of_array(arrays[first], name) for name, first in names.items()}


def as_complex(tensor: ExportedTensor) -> ExportedTensor:
    """Return pairs of float32 as complex numbers. safetensors has no other complex dtype."""
    return (
        replace(tensor, dtype="C64", shape=tensor.shape[:-1]) if tensor.dtype == "F32" else tensor
    )


def own_tensors(state_dir: Path, names: Sequence[str]) -> Tensors:
    """Return the site's own buffers of these names, such as the class weights of a loss."""
    constants = load_constants(state_dir) if names else {}
    return {name: _of_array(constants[name]) for name in names if name in constants}


def _of_array(array: Array, in_swarm: str = "") -> ExportedTensor:
    return ExportedTensor(DTYPE_NAMES[array.dtype], array.shape, lambda: array, in_swarm)


def tensors_of_base(base: BaseFiles, missing: Sequence[UnsharedTensor]) -> Tensors:
    """Return the missing tensors from a base. Frozen ones must have the values of the site's.

    Raises:
        ExportError: the base lacks one.
    """
    found: dict[str, ExportedTensor] = {}
    lacking: list[str] = []
    other: list[str] = []
    for tensor in missing:
        source = base.find(tensor.name, tensor.dtype, tensor.shape, tensor.checksum)
        if source is not None:
            read = partial(base.read, source, tensor.dtype)
            found[tensor.name] = ExportedTensor(tensor.dtype, tensor.shape, read)
        else:
            (other if tensor.name in base.shapes else lacking).append(tensor.name)
    if other or lacking:
        problem = f"has other values of {some_of(other)}" if other else f"lacks {some_of(lacking)}"
        raise ExportError(
            f"{base.path} {problem}: give the model that this site has trained from. If the site "
            "has added tokens or quantised the model, save it after that, and give that file."
        )
    return found


def adapter_tensors(
    state_dir: Path, adapters: Sequence[StoredAdapter], tensors: Tensors, prefix: str
) -> Tensors:
    """Return the tensors of the adapter's file.

    Raises:
        ExportError: there is no single adapter, or its file cannot be made.
    """
    found = [adapter for adapter in adapters if adapter.path.startswith(prefix)]
    if not found:
        raise ExportError("The model has no PEFT adapter there: give the file another name.")
    if len(found) > 1:
        paths = some_of([adapter.path.removesuffix(".") for adapter in found])
        raise ExportError(f"The modules {paths} have adapters: choose one with --prefix.")
    [adapter] = found
    if adapter.problem:
        raise ExportError(f"The adapter cannot be exported: {adapter.problem}; {SAVE_IT_YOURSELF}.")
    if not tensors.keys() >= set(adapter.names.values()):
        constants = load_constants(state_dir)
        tensors = {name: _of_array(array) for name, array in constants.items()} | tensors
    if lost := sorted(set(adapter.names.values()) - tensors.keys()):
        raise ExportError(f"{state_dir} lacks {some_of(lost)}: start the peer once, then export.")
    return {key: tensors[name] for key, name in adapter.names.items()}


def guessed_adapter_tensors(tensors: Tensors) -> Tensors:
    """Return the tensors of an adapter's file for a state directory that does not record them.

    Raises:
        ExportError: the names are not those of a ``PeftModel`` with the adapter "default".
    """
    named = {name: tensor for name, tensor in tensors.items() if _ADAPTER_NAME.search(name)}
    if not named or not all(name.startswith("base_model.") for name in tensors):
        raise ExportError(
            "An earlier version wrote this state directory, and no PEFT adapter is known in it: "
            "start the peer once and export again, or give the file another name."
        )
    # Other tensors, such as trained biases, belong to the adapter unless the base travelled, too.
    has_base = any(name.endswith(".base_layer.weight") for name in tensors)
    others = {} if has_base else {n: t for n, t in tensors.items() if n not in named}
    return {_ADAPTER_NAME.sub("", name): tensor for name, tensor in named.items()} | others


def below(prefix: str, tensors: Mapping[str, ExportedTensor]) -> Tensors:
    """Return the tensors whose names begin with a prefix, without it; ExportError if none does."""
    found = {name.removeprefix(prefix): t for name, t in tensors.items() if name.startswith(prefix)}
    if not found:
        raise ExportError(
            f"No tensor's name begins with {quoted(prefix)}: the first is {next(iter(tensors))!r}."
        )
    return found

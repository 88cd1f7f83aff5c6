"""Reads a torch module as named numpy arrays, and writes arrays into it.

Integer and boolean buffers and 0-d tensors are exchanged too, and a complex tensor as pairs of
floats. What a module's ``get_extra_state``
adds to the state_dict is only compared. Names are those of the state_dict without the wrappers of
``torch.compile`` and ``nn.DataParallel``.
"""

import difflib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase

import numpy as np
import torch
from msgspec.structs import replace
from torch import nn, optim
from torch.utils import dlpack

from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.model.tensor_order import reorder_spec
from p2pfl_torrent.core.model.tensors import (
    MAX_DIMENSIONS,
    Array,
    Arrays,
    ModelHasher,
    ModelSpec,
    TensorSpec,
    check_arrays,
)
from p2pfl_torrent.learning.device_copies import DeviceCopies, read_tensors
from p2pfl_torrent.learning.norm_layers import RUNNING_STATISTICS, NormPolicy, local_tensors
from p2pfl_torrent.learning.tensor_bytes import array_view, checksum
from p2pfl_torrent.learning.tensor_memory import TensorMemory
from p2pfl_torrent.learning.wrappers import name_unwrapper

Module = nn.Module
"""The type of models, so that other packages need not import torch."""

Optimizer = optim.Optimizer
"""The type of optimizers, likewise."""

DTYPES: Mapping[torch.dtype, str] = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}
"""torch dtype -> safetensors dtype name."""

STORED_DTYPES: Mapping[torch.dtype, str] = {
    **DTYPES,
    torch.float8_e4m3fn: "F8_E4M3",
    torch.float8_e4m3fnuz: "F8_E4M3FNUZ",
    torch.float8_e5m2: "F8_E5M2",
    torch.float8_e5m2fnuz: "F8_E5M2FNUZ",
    torch.float8_e8m0fnu: "F8_E8M0",
    torch.uint16: "U16",
    torch.uint32: "U32",
    torch.uint64: "U64",
    torch.complex64: "C64",
}
"""The same for all dtypes that a base's file may have."""

CHECKED_AT_A_TIME = 1 << 21  # values
LOADED_AT_A_TIME = 4 << 20  # bytes; arrays that torch cannot read are copied in such parts

FINAL_SHAPES = (
    "Shapes cannot change during a run: run one forward pass before you join, or list buffers that "
    "keep changing their shape in chunk.exclude."
)

FINAL_SIZE = (
    "give it its final size before you join, such as spare rows in an embedding, or list it in "
    "chunk.exclude at every site if it is private."
)

EXTRA_STATE = "_extra_state"
"""Last part of the state_dict's name for what a module's ``get_extra_state`` returns."""


def describe(
    model: nn.Module,
    *,
    include: Sequence[str] = ("*",),
    exclude: Sequence[str] = (),
    norm_policy: NormPolicy = "average",
    frozen: Collection[str] = (),
    despite_policy: Collection[str] = (),
    other_names: Collection[str] = (),
    own_buffers: Collection[str] = (),
) -> ModelSpec:
    """Return the spec of the tensors that are exchanged, in state_dict order.

    Tied weights (the same storage, offset, shape and strides) are exchanged once, under their first
    name. They are included if any of their names is, and excluded if any is excluded or not
    exchanged by ``norm_policy``. So an excluded tensor is never sent under another name.

    A buffer that several modules hold is exchanged once for each of them, because ``Module.to``
    unties it: the spec must not depend on the device.

    Args:
        include: glob patterns for names in the state_dict.
        exclude: glob patterns for names to leave out of these.
        norm_policy: see `NormPolicy`.
        frozen: further names to leave out.
        despite_policy: names to which ``norm_policy`` does not apply.
        other_names: entries of ``exclude`` that are about something else than tensors.
        own_buffers: names to leave out, but not the names that are tied to them.

    Raises:
        ConfigError: no tensor is left, a pattern matches no name, or a tensor cannot be exchanged
            because of its dtype, layout or device, or because the state_dict has a copy of it.
    """
    state = _real_tensors(model)
    known = [*state, *extra_states(model)]
    for pattern in (*include, *(each for each in exclude if each not in other_names)):
        if state and not any(fnmatchcase(name, pattern) for name in known):
            raise ConfigError(f"{quoted(pattern)} matches no tensor{_suggestion(pattern, state)}.")
    withheld = local_names(model, norm_policy).difference(despite_policy)
    withheld |= {name for name in state if _matches(name, exclude)} | set(frozen)
    exchanged = {
        name
        for names in _tied(state)
        if withheld.isdisjoint(names) and any(_matches(name, include) for name in names)
        for name in names
        if name not in own_buffers
    }
    owned = _storage_addresses([*model.parameters(), *model.buffers()])
    parameters = TensorMemory(model.parameters())
    holders = _buffer_holders(model, parameters)
    tensors = []
    aliases = []
    buffers = set()
    for first, *others in _tied({n: t for n, t in state.items() if n in exchanged}, holders):
        tensors.append(_describe_tensor(first, state[first], owned))
        aliases += [(other, first) for other in others]
        is_parameter = state[first] in parameters
        if not is_parameter or _has_infinity(state[first]):  # masks can be parameters too
            buffers.add(first)
    trained = TensorMemory(each for each in model.parameters() if each.requires_grad)
    still = {tensor.name for tensor in tensors if state[tensor.name] not in trained}
    spec = ModelSpec(
        tuple(tensors), tuple(aliases), frozenset(buffers), frozen=frozenset(still - buffers)
    )
    spec.validate()
    return spec


def describe_by_storage(
    model: nn.Module, spec: ModelSpec, stored_ties: Iterable[tuple[str, str]] = ()
) -> ModelSpec:
    """Return the spec of a model in a run with ``RunRules.ties_by_storage``.

    All buffers with the same memory are tied, and every tensor in a parameter's storage counts as a
    parameter.

    Args:
        spec: from ``describe``.
        stored_ties: ``aliases`` of a stored run, whose model may have been on another device.
    """
    state = named_tensors(model)
    buffers = {tensor.name: state[tensor.name] for tensor in spec.tensors}
    buffers = {name: tensor for name, tensor in buffers.items() if name in spec.buffers}
    ties = {other: first for first, *others in _tied(buffers) for other in others}
    ties |= {other: first for other, first in stored_ties if {other, first} <= buffers.keys()}
    aliases = {other: ties.get(first, first) for other, first in spec.aliases} | ties
    parameters = _storage_addresses(model.parameters())
    measured = frozenset(
        name
        for name, tensor in buffers.items()
        if name not in ties
        and (tensor.untyped_storage().data_ptr() not in parameters or _has_infinity(tensor))
    )
    tensors = tuple(tensor for tensor in spec.tensors if tensor.name not in ties)
    tied = replace(spec, tensors=tensors, aliases=tuple(aliases.items()), buffers=measured)
    return reorder_spec(tied, list(state))


def explain_mismatch(model: nn.Module, spec: ModelSpec) -> str | None:
    """Return the first difference between a model and a spec as a sentence; None if it fits.

    Further tensors of the model are no difference: they are not exchanged.
    """
    state = _real_tensors(model)
    for expected in spec.tensors:
        tensor = state.get(expected.name)
        if tensor is None:
            hint = _suggestion(expected.name, state)
            return f"Tensor {expected.name!r} is not in this model{hint}."
        wanted = f"{expected.dtype}{list(expected.shape)}"
        if _unsupported(tensor) is not None:
            return f"Tensor {expected.name!r} must be {wanted}, but it {_unsupported(tensor)}."
        found = f"{DTYPES[tensor.dtype]}{list(tensor.shape)}"
        if found != wanted:
            text = f"Tensor {expected.name!r} is {found} in this model, the swarm has {wanted}."
            if tensor.shape == expected.shape:
                return text
            if expected.name in spec.buffers:
                return f"{text} {FINAL_SHAPES}"
            return f"{text.removesuffix('.')}: {FINAL_SIZE}"
    return _explain_ties(state, spec)


def unused_observers(spec: ModelSpec) -> list[str]:
    """Return the name of a buffer for each of torch's quantisation observers that has no shape."""
    empty = (tensor.name for tensor in spec.tensors if tensor.shape == (0,))
    return [name for name in empty if name.endswith(".min_val")]


def to_arrays(model: nn.Module, spec: ModelSpec) -> dict[str, Array]:
    """Return the model's tensors as C-contiguous arrays.

    Contiguous CPU tensors are not copied: their arrays share the model's memory, change with it,
    and must not be written, nor kept while the model runs. `snapshot` returns independent copies.

    Raises:
        ConfigError: the model does not fit the spec.
    """
    state = _checked_state(model, spec)
    return {name: _to_array(values) for name, values in _read(state, spec)}


def snapshot(model: nn.Module, spec: ModelSpec) -> dict[str, Array]:
    """Return copies of the model's tensors as arrays.

    Raises:
        ConfigError: the model does not fit the spec.
    """
    state = _checked_state(model, spec)
    arrays = {}
    for name, found in _read(state, spec):
        aliasing = found.untyped_storage().data_ptr() == state[name].untyped_storage().data_ptr()
        arrays[name] = _to_array(found.clone() if aliasing else found)
    return arrays


def weights_hash(model: nn.Module, spec: ModelSpec) -> bytes:
    """Return the ``model_hash`` of the model's tensors, of which only a few at a time are copied.

    Raises:
        ConfigError: the model does not fit the spec.
    """
    state, hasher = _checked_state(model, spec), ModelHasher(spec)
    for _, values in _read(state, spec):
        hasher.add(_to_array(values))
    return hasher.digest()


def _read(state: Mapping[str, torch.Tensor], spec: ModelSpec) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield the name of each tensor of a spec, with its values as ``_on_cpu`` returns them."""
    for name, values in read_tensors((each.name, state[each.name]) for each in spec.tensors):
        yield name, _on_cpu(values)


def load_arrays(model: nn.Module, spec: ModelSpec, arrays: Arrays) -> None:
    """Write arrays into the model in place, which keeps parameters' identity and tied weights.

    All names, dtypes and shapes are checked before anything is written.

    Raises:
        ConfigError: the model or the arrays do not fit the spec.
    """
    state = _checked_state(model, spec)
    check_arrays(spec, arrays)
    _write(state, spec, arrays)
    torch.clear_autocast_cache()  # it has casts of the earlier values


@torch.inference_mode()  # tensors that were made in this mode can be written only in it
def _write(state: Mapping[str, torch.Tensor], spec: ModelSpec, arrays: Arrays) -> None:
    untied = [  # buffers that a move to a device has separated
        (alias, name)
        for alias, name in spec.aliases
        if _identity(alias, state[alias]) != _identity(name, state[name])
    ]
    with DeviceCopies() as copies:
        for tensor in spec.tensors:
            _write_array(copies, state[tensor.name], arrays[tensor.name])
        for alias, name in untied:
            _write_array(copies, state[alias], arrays[name])


def _write_array(copies: DeviceCopies, target: torch.Tensor, array: Array) -> None:
    if array.ndim == 0:
        copies.add(target, _to_tensor(array))
        return
    row_bytes = max(1, array.nbytes // max(1, len(array)))
    step = max(1, LOADED_AT_A_TIME // row_bytes)
    for begin in range(0, len(array), step):
        rows = slice(begin, begin + step)
        copies.add(target[rows], _to_tensor(array[rows]))


def named_tensors(model: nn.Module) -> dict[str, torch.Tensor]:
    """Return the tensors of the state_dict, by their names without wrappers."""
    unwrapped = name_unwrapper(model)
    return {
        unwrapped(name): value
        for name, value in model.state_dict().items()
        if isinstance(value, torch.Tensor) and name.rpartition(".")[2] != EXTRA_STATE
    }


def extra_states(model: nn.Module) -> dict[str, object]:
    """Return what the modules' ``get_extra_state`` returns, by its name without wrappers."""
    unwrapped = name_unwrapper(model)
    return {
        unwrapped(name): value
        for name, value in model.state_dict().items()
        if name.rpartition(".")[2] == EXTRA_STATE
    }


def loss_buffers(model: nn.Module) -> set[str]:
    """Return the names of the class weights of torch's losses, which come from a site's data."""
    unwrapped = name_unwrapper(model)
    return {
        unwrapped(path)
        for prefix, module in model.named_modules(remove_duplicate=False)
        if isinstance(module, nn.modules.loss._Loss)
        for path, _ in module.named_buffers(prefix, recurse=False, remove_duplicate=False)
        if path.rpartition(".")[2] in ("weight", "pos_weight")
    }


def has_same_weights(one: nn.Module, other: nn.Module) -> bool:
    """Whether two models are known to have equal parameters. Sharded ones are not compared."""
    ours = list(one.parameters())
    theirs = list(other.parameters())
    if len(ours) != len(theirs) or any(map(_unsupported, [*ours, *theirs])):
        return False
    return all(torch.equal(a, b.to(a)) for a, b in zip(ours, theirs, strict=True))


def trainable_names(model: nn.Module) -> set[str]:
    """Return all names of the parameters that need a gradient."""
    unwrapped, parameters = name_unwrapper(model), model.named_parameters(remove_duplicate=False)
    return {unwrapped(path) for path, parameter in parameters if parameter.requires_grad}


def local_names(model: nn.Module, policy: NormPolicy) -> set[str]:
    """Return the names that a policy keeps at this site, however a wrapper has renamed them."""
    unwrapped = name_unwrapper(model)
    local = {unwrapped(path): tensor for path, tensor in local_tensors(model, policy).items()}
    identities = {_identity(name, tensor) for name, tensor in local.items()}
    state = named_tensors(model) if local else {}
    return {*local, *(name for name, each in state.items() if _identity(name, each) in identities)}


def tensor_to_array(tensor: torch.Tensor) -> Array | None:
    """Return a tensor as ``to_arrays`` does; None if it is of a kind that cannot be exchanged."""
    return None if _unsupported(tensor) else _to_array(_on_cpu(tensor))


def array_to_tensor(array: Array) -> torch.Tensor:
    """Return a tensor with a copy of the values of one of the swarm's arrays."""
    return _to_tensor(array.copy())


def array_checksum(array: Array) -> str:
    """Return the ``checksum`` of the tensor with an array's values."""
    return checksum(_to_tensor(array))


def _has_infinity(tensor: torch.Tensor) -> bool:
    """Whether any value is infinite. ``torch.isinf`` copies its argument, so it gets parts."""
    if tensor.numel() <= CHECKED_AT_A_TIME:
        return bool(torch.isinf(tensor).any())
    first_divisible = next(axis for axis, length in enumerate(tensor.shape) if length > 1)
    return any(map(_has_infinity, tensor.chunk(2, first_divisible)))


def _storage_addresses(tensors: Iterable[torch.Tensor]) -> set[int]:
    """Return the addresses of the tensors' memory."""
    supported = (each for each in map(_as_real, tensors) if _unsupported(each) is None)
    return {tensor.untyped_storage().data_ptr() for tensor in supported}


def _checked_state(model: nn.Module, spec: ModelSpec) -> dict[str, torch.Tensor]:
    mismatch = explain_mismatch(model, spec)
    if mismatch is not None:
        raise ConfigError(mismatch)
    return _real_tensors(model)


def _real_tensors(model: nn.Module) -> dict[str, torch.Tensor]:
    """Return ``named_tensors``, with views of the complex ones that have a last axis of 2."""
    return {name: _as_real(tensor) for name, tensor in named_tensors(model).items()}


def _as_real(tensor: torch.Tensor) -> torch.Tensor:
    is_plain = type(tensor) in (torch.Tensor, nn.Parameter) and tensor.layout == torch.strided
    has_view = is_plain and tensor.is_complex() and not tensor.is_conj()
    return torch.view_as_real(tensor.detach()) if has_view else tensor


def _on_cpu(tensor: torch.Tensor) -> torch.Tensor:
    """Return a contiguous tensor on the CPU, without a copy if this is one."""
    return tensor.detach().cpu().resolve_neg().contiguous()


def _to_array(on_cpu: torch.Tensor) -> Array:
    if on_cpu.dtype == torch.bfloat16:
        return array_view(on_cpu.view(torch.int16)).view(np.uint16)
    return array_view(on_cpu)


def _to_tensor(array: Array) -> torch.Tensor:
    """Return a tensor that may share an array's memory. It is as writable as the array."""
    array = np.require(array, requirements=["C_CONTIGUOUS", "ALIGNED"])
    tensor = dlpack.from_dlpack(array)  # ``from_numpy`` would warn of read-only memory
    return tensor.view(torch.bfloat16) if array.dtype == np.uint16 else tensor


def _describe_tensor(name: str, tensor: torch.Tensor, owned: set[int]) -> TensorSpec:
    problem = _unsupported(tensor)
    if problem is not None:
        raise ConfigError(f"Tensor {name!r} {problem}: exclude it or convert it.")
    if tensor.numel() and tensor.untyped_storage().data_ptr() not in owned:
        # An aggregate would be written into the copy, and so be lost without an error.
        raise ConfigError(
            f"Tensor {name!r} in the state_dict is a copy, not a parameter or buffer of the model: "
            f"exclude it, or give the module inside that holds it."
        )
    return TensorSpec(name, DTYPES[tensor.dtype], tuple(tensor.shape))


def _unsupported(tensor: torch.Tensor) -> str | None:
    """Return why a tensor cannot be exchanged, as a predicate for a message; None if it can."""
    if nn.parameter.is_lazy(tensor):
        return "has no shape yet (run one forward pass first)"
    if tensor.dtype not in DTYPES:
        return f"has dtype {str(tensor.dtype).removeprefix('torch.')}, which cannot be exchanged"
    if tensor.is_meta:
        return "is on the meta device and has no values"
    if tensor.is_nested:
        return "is nested, and its parts have shapes of their own"
    if tensor.layout != torch.strided:
        return f"has the layout {str(tensor.layout).removeprefix('torch.')}, only strided works"
    if hasattr(tensor, "__tensor_flatten__") or not _has_memory(tensor):
        return "has no memory of its own (sharded, as by FSDP, or packed)"
    if tensor.dim() > MAX_DIMENSIONS:
        return f"has {tensor.dim()} dimensions, above the limit of {MAX_DIMENSIONS}"
    if any(
        stride == 0 and side > 1 for stride, side in zip(tensor.stride(), tensor.shape, strict=True)
    ):
        return "repeats one memory cell (expand), which cannot be written"
    return None


def _has_memory(tensor: torch.Tensor) -> bool:
    """Whether a tensor has storage. Those that only represent others have no data pointer."""
    try:
        tensor.untyped_storage().data_ptr()
    except RuntimeError:
        return False
    return True


def _tied(
    state: Mapping[str, torch.Tensor], holders: Mapping[str, object] | None = None
) -> list[list[str]]:
    """Return groups of names for the same tensor, in state_dict order.

    Args:
        holders: names with different values here are never in one group.
    """
    groups: dict[object, list[str]] = {}
    for name, tensor in state.items():
        holder = holders.get(name) if holders else None
        groups.setdefault((_identity(name, tensor), holder), []).append(name)
    return list(groups.values())


def _buffer_holders(model: nn.Module, parameters: TensorMemory) -> dict[str, object]:
    """Return the module and the attribute of each buffer, except for views of parameters."""
    unwrapped = name_unwrapper(model)
    return {
        unwrapped(name): (id(module), name.rpartition(".")[2])
        for path, module in model.named_modules(remove_duplicate=False)
        for name, buffer in module.named_buffers(path, recurse=False, remove_duplicate=False)
        if buffer not in parameters
    }


def _identity(name: str, tensor: torch.Tensor) -> object:
    """Return a key that is equal for tied tensors only. Tensors without memory are never tied."""
    if _unsupported(tensor) is not None or tensor.numel() == 0:
        return name
    storage = tensor.untyped_storage().data_ptr()
    memory = (tensor.device, storage, tensor.storage_offset(), tensor.dtype)
    return (*memory, tensor.shape, tensor.stride())


def _explain_ties(state: Mapping[str, torch.Tensor], spec: ModelSpec) -> str | None:
    """Return a difference in the ties. Those of buffers do not count: they depend on the device."""
    identities = {name: _identity(name, tensor) for name, tensor in state.items()}
    for alias, canonical in spec.aliases:
        if alias not in state:
            return f"Tensor {alias!r} is not in this model; the swarm ties it to {canonical!r}."
        is_copy = canonical in spec.buffers and state[alias].shape == state[canonical].shape
        if identities[alias] != identities.get(canonical) and not is_copy:
            return f"Tensor {alias!r} is not tied to {canonical!r} in this model as in the swarm."
    exchanged: dict[object, str] = {}
    for tensor in spec.tensors:
        other = exchanged.setdefault(identities[tensor.name], tensor.name)
        if other != tensor.name and tensor.name not in spec.buffers:
            return f"Tensor {tensor.name!r} is tied to {other!r} in this model, not in the swarm."
    return None


def _matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def _suggestion(name: str, state: Mapping[str, torch.Tensor]) -> str:
    close = difflib.get_close_matches(name, state, n=1)
    return f" (did you mean {close[0]!r}?)" if close else ""


def changing_names(model: nn.Module, spec: ModelSpec) -> list[str]:
    """Return the names of the tensors that training changes, and that are not exchanged.

    These are trainable parameters and running statistics.
    """
    exchanged = {tensor.name for tensor in spec.tensors} | {alias for alias, _ in spec.aliases}
    unwrapped = name_unwrapper(model)
    trainable = [name for name, each in model.named_parameters() if each.requires_grad]
    statistics = [n for n, _ in model.named_buffers() if n.rpartition(".")[2] in RUNNING_STATISTICS]
    return [name for name in map(unwrapped, (*trainable, *statistics)) if name not in exchanged]


def forgotten_names(
    model: nn.Module,
    spec: ModelSpec,
    include: Sequence[str],
    exclude: Sequence[str],
    norm_policy: NormPolicy,
) -> list[str]:
    """Return the trainable parameters that are left out only because ``include`` lacks them."""
    local = local_names(model, norm_policy)
    return [
        name
        for name in changing_names(model, spec)
        if name.rpartition(".")[2] not in RUNNING_STATISTICS
        and name not in local
        and not _matches(name, [*include, *exclude])
    ]

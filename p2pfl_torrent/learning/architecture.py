"""Derives a model's ``Architecture`` from the types of its torch modules.

Modules are recognised by their class names, so that blocks of other libraries (BertAttention,
GPT2Attention, LlamaAttention) are found as well as torch's own.
"""

from collections.abc import Callable, Mapping

from torch import nn

from p2pfl_torrent.core.model.chunking_by_architecture import (
    LARGE_ABOVE,
    SMALL_BELOW,
    Architecture,
    Family,
    Kind,
    TensorGroup,
    TensorRef,
)
from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.learning.norm_layers import is_norm
from p2pfl_torrent.learning.wrappers import name_unwrapper

_CONV = nn.modules.conv._ConvNd

_HEADS = ("num_key_value_heads", "num_attention_heads", "num_heads", "n_heads", "n_head")
"""Attributes with the number of heads. The number of key heads comes first, as queries share them.
"""

_PROJECTIONS: Mapping[str, int] = {
    **dict.fromkeys(("query", "key", "value", "q", "k", "v", "wq", "wk", "wv"), 1),
    **dict.fromkeys(("q_proj", "k_proj", "v_proj", "q_lin", "k_lin", "v_lin"), 1),
    **dict.fromkeys(("to_q", "to_k", "to_v"), 1),
    "query_key_value": 1,  # GPT-NeoX and BLOOM: each head's query, key and value are neighbours
    **dict.fromkeys(("qkv", "to_qkv", "in_proj"), 3),
}
"""Name of a linear layer -> how often its rows run through all heads (``TensorRef.stacks``)."""

_MHA_STACKS: Mapping[str, int] = {
    "in_proj_weight": 3,
    "in_proj_bias": 3,
    "q_proj_weight": 1,
    "k_proj_weight": 1,
    "v_proj_weight": 1,
}
"""The same for the parameters of ``nn.MultiheadAttention``."""

_POSITIONS = ("position", "pos_emb", "wpe")
_HEAD_NAMES = ("lm_head", "classifier", "head", "fc", "cls")


def architecture_of(
    model: nn.Module, spec: ModelSpec, *, inspects_layers: bool = True
) -> Architecture:
    """Return the groups of a model's tensors, and its family.

    Position embeddings come first, then other embeddings, then the modules as they are nested.
    The family is ``small`` with fewer than 10 million exchanged values, and ``large`` with more
    than 100 million. In between it is ``cnn`` if the model has convolutions but no attention,
    ``transformer`` in the opposite case, and else ``hybrid``.

    Args:
        spec: what ``state.describe`` returns for this model.
        inspects_layers: if False, ignore what is inside checkpoint wrappers; see ``RunRules``.
    """
    reader = _Reader(name_unwrapper(model) if inspects_layers else name_unwrapper(model, hidden=""))
    rest = reader.members(model, "")
    groups = [
        TensorGroup("position", tuple(reader.positions)),
        TensorGroup("embedding", tuple(reader.embeddings)),
    ]
    groups += [
        part if isinstance(part, TensorGroup) else TensorGroup("other", (part,)) for part in rest
    ]
    return Architecture(_family(model, spec), tuple(group for group in groups if group.members))


def _family(model: nn.Module, spec: ModelSpec) -> Family:
    values = sum(tensor.size for tensor in spec.tensors)
    if values < SMALL_BELOW:
        return "small"
    if values > LARGE_ABOVE:
        return "large"
    attends = any(_is_attention(module) for module in model.modules())
    convolves = any(isinstance(module, _CONV) for module in model.modules())
    if attends == convolves:
        return "hybrid"
    return "transformer" if attends else "cnn"


def _is_attention(module: nn.Module) -> bool:
    """Whether this module, or a base class of it, is named as an attention block."""
    if next(module.parameters(), None) is None:
        return False
    return any("Attention" in cls.__name__ for cls in type(module).__mro__)


def _head_count(module: nn.Module) -> int:
    for part in module.modules():
        for holder in (part, getattr(part, "config", None)):
            for attribute in _HEADS:
                count = getattr(holder, attribute, None)
                if isinstance(count, int) and count > 1:
                    return count
    return 1


class _Reader:
    """Groups the tensors of a model's modules, and collects embeddings separately."""

    def __init__(self, unwrapped: Callable[[str], str]) -> None:
        self._unwrapped = unwrapped
        self.positions: list[TensorRef] = []
        self.embeddings: list[TensorRef] = []

    def members(
        self, module: nn.Module, path: str, *, attends: bool = False
    ) -> tuple[TensorRef | TensorGroup, ...]:
        """Return a module's own tensors, then a group for each of its children.

        Args:
            attends: whether the module is inside an attention block.
        """
        found: list[TensorRef | TensorGroup] = []
        # state_dict() would copy tensors, run hooks and include the children.
        # The dictionaries of TorchScript modules can only be iterated by keys().
        for name in (*module._parameters.keys(), *module._buffers.keys()):
            full_name = self._unwrapped(f"{path}{name}")
            if any(word in full_name.lower() for word in _POSITIONS) and not attends:
                self.positions.append(TensorRef(full_name))
            elif isinstance(module, nn.Embedding) and not attends:
                self.embeddings.append(TensorRef(full_name))
            else:
                found.append(TensorRef(full_name, _stacks(module, path, name) if attends else 0))
        for name, child in module.named_children():
            child_attends = attends or _is_attention(child)
            heads = _head_count(child) if child_attends and not attends else 1
            members = self.members(child, f"{path}{name}.", attends=child_attends)
            if members:
                found.append(TensorGroup(_kind(name, child, attends=child_attends), members, heads))
        return tuple(found)


def _stacks(module: nn.Module, path: str, name: str) -> int:
    if isinstance(module, nn.MultiheadAttention):
        return _MHA_STACKS.get(name, 0)
    # Other types of layers with such a name, like GPT-2's Conv1D, may have inputs as rows.
    if isinstance(module, nn.Linear):
        return _PROJECTIONS.get(path.removesuffix(".").rpartition(".")[2], 0)
    return 0


def _kind(name: str, module: nn.Module, *, attends: bool) -> Kind:
    if is_norm(module):
        return "norm"
    if attends:
        return "attention"
    if isinstance(module, _CONV):
        return "conv"
    if isinstance(module, nn.Linear) or type(module).__name__ == "Conv1D":
        return "head" if name in _HEAD_NAMES else "linear"
    return "other"

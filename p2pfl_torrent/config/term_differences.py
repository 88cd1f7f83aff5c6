"""Explains how the settings of two swarms differ, by the keys that users can change."""

from __future__ import annotations

import hashlib
import re

import msgspec

from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.core.errors import shorten
from p2pfl_torrent.core.genesis import EVEN_CUT, Terms, difference
from p2pfl_torrent.core.model.tensor_order import infer_order, reorder_spec
from p2pfl_torrent.core.model.tensors import FROZEN_HASH, ModelSpec, TensorSpec

MAX_OUTLINE = 4096
"""Most bytes for the list of tensors in a genesis: about 100 tensors, which is enough to find the
first difference between two models. A large model's full list would not fit."""

_KEYS = {
    "name": "swarm.name",
    "seed": "swarm.seed",
    "mode": "federate.mode",
    "fragment_share": "federate.fragment_share",
    "collect_share": "federate.collect_share",
    "aggregator": "federate.aggregator",
    "overlap": "federate.overlap",
    "start_weights": "federate.start_weights",
    "clip_norm": "federate.clip_norm",
    "compression": "chunk.compression",
    "architecture": "chunk.architecture",
    "topology.graph": "the hash of topology.custom_graph and topology.members",
    "admission.policy": "security.admission",
    "admission.authorities": "security.authorities",
    "privacy.noise_shares": "the number of members that share the noise",
    "secure_sums.needed": "the size of a sum (federate.secure_sums, secure_absent)",
    "secure_sums.members": "the hash of security.allow",
    "secure_sums.range": "federate.secure_range",
    "rounds.total": "federate.total_round_num",
    "rounds.exchange_timeout": "bittorrent.timeout",
    "rounds.min_completion_ratio": "bittorrent.min_completion_ratio",
    "rounds.critical_share": "bittorrent.critical_share",
    "rounds.fill_max_age": "bittorrent.fill_max_age",
    "rounds.fill": "bittorrent.fill",
    "rounds.fill_decay": "bittorrent.fill_decay",
}  # all other terms of `rounds`, `aggregation` and `metrics` are named as their key in `federate`


class ModelOutline(msgspec.Struct, frozen=True, array_like=True):
    """A short description of a model, which is part of the genesis.

    Attributes:
        fingerprint: hash of the model's spec.
        count: number of tensors.
        first_tensors: the first tensors.
        buffers: hash of the names of its floating-point buffers. Empty, and then not encoded, if
            there are none or peers need not agree on them.
    """

    fingerprint: str
    count: int
    first_tensors: tuple[TensorSpec, ...]
    buffers: str = ""

    def encode(self) -> str:
        """Encode it as JSON."""
        values = msgspec.structs.astuple(self)
        return msgspec.json.encode(values if self.buffers else values[:-1]).decode()


def model_term(spec: ModelSpec, *, with_buffers: bool = False) -> str:
    """Return the ``ModelOutline`` of a model as text; it is the same only for equal models.

    Args:
        with_buffers: whether peers must agree on which tensors are buffers.
    """
    listed: list[TensorSpec] = []
    left = MAX_OUTLINE
    for tensor in spec.tensors:
        left -= len(msgspec.json.encode(tensor)) + 1
        if left < 0:
            break
        listed.append(tensor)
    digest = ""
    if with_buffers and spec.float_buffers:
        digest = hashlib.sha256(msgspec.json.encode(spec.float_buffers)).hexdigest()
    return ModelOutline(spec.fingerprint(), len(spec.tensors), tuple(listed), digest).encode()


def tensor_order_in_swarm(spec: ModelSpec, term: str) -> list[str] | None:
    """Return the names of this peer's tensors in the order that the swarm's model has them.

    Returns None if that is a different model, or if the order cannot be found from its ``term``.
    """
    outline = _decode_outline(term)
    if outline is None:
        return None
    ours = {tensor.name: tensor for tensor in spec.tensors}
    if outline.count != len(ours) or any(ours.get(t.name) != t for t in outline.first_tensors):
        return None
    names = [*ours, *(alias for alias, _ in spec.aliases)]
    order = infer_order(names, [tensor.name for tensor in outline.first_tensors])
    return order if reorder_spec(spec, order).fingerprint() == outline.fingerprint else None


def explain_differences(ours: Terms, theirs: Terms) -> str:
    """List every difference by its key: ``federate.total_round_num is 8 here and 10 there``.

    Of a layout only the hash is known. Its possible causes are listed if model and
    ``chunk.architecture`` are the same, as a difference in these explains it.
    """
    is_even = EVEN_CUT in (ours.architecture, theirs.architecture)  # no key chooses that
    admission = msgspec.structs.replace(theirs.admission, allowed=ours.admission.allowed)
    alike = msgspec.structs.replace(
        theirs,
        model=ours.model,
        layout=ours.layout,
        architecture=ours.architecture if is_even else theirs.architecture,
        compared=ours.compared,
        admission=admission,
        compression=_as_configured(theirs.compression),
    )
    configured = _as_configured(ours.compression)
    text = difference(msgspec.structs.replace(ours, compression=configured), alike)
    for path, key in _KEYS.items():
        text = re.sub(rf"(^|; ){re.escape(path)} is ", rf"\g<1>{key} is ", text)
    found = (
        [re.sub(r"(^|; )(?:rounds|aggregation|metrics)\.", r"\g<1>federate.", text)] if text else []
    )
    if ours.admission.allowed != theirs.admission.allowed:
        found.append("security.allow differs")
    if ours.compression != theirs.compression and configured == alike.compression:
        found.append("the swarm there was started by another version of p2pfl-torrent")
    found += _frozen_differences(dict(ours.compared), dict(theirs.compared))
    if ours.model != theirs.model:
        found.append(_model_difference(ours.model, theirs.model))
    elif ours.layout != theirs.layout and ours.architecture == theirs.architecture:
        found.append(_layout_difference(ours.architecture))
    elif is_even and ours != theirs and not found:
        found.append(_layout_difference(EVEN_CUT))
    return "; ".join(found)


def _frozen_differences(ours: dict[str, str], theirs: dict[str, str]) -> list[str]:
    """Describe how two values of ``ModelSpec.compared`` differ."""
    here, there = ours.pop(FROZEN_HASH, None), theirs.pop(FROZEN_HASH, None)
    found = [
        f"{shorten(key)} is {ours.get(key, 'unset')} here and "
        f"{shorten(theirs.get(key, 'unset'))} there"
        for key in sorted(ours.keys() | theirs.keys())
        if ours.get(key) != theirs.get(key)
    ]
    if here != there and None in (here, there):
        where = "there" if here is None else "here"
        return [f"frozen weights are compared only {where} (chunk.frozen)"]
    if here != there:
        found.append(
            "the frozen weights differ (they need the same base model, dtype, and seed of new "
            "layers, or chunk.frozen: send or local at every peer)"
        )
    return found


def _as_configured(compression: str) -> str:
    """Return the value of ``chunk.compression``; the terms add a number, as in ``int8:1024``."""
    return re.sub(r"\bint8:\d+", "int8", compression)


def _layout_difference(architecture: str) -> str:
    text = "chunk.num_chunks or chunk.block_size differs"
    if architecture in ("uniform", EVEN_CUT):
        return text
    return (
        f"{text}, or chunk.architecture: {architecture} finds other layers in the model there, "
        "because the model's library has another version: uniform at every peer avoids that"
    )


def _model_difference(ours: str, theirs: str) -> str:
    a, b = _decode_outline(ours), _decode_outline(theirs)
    if a is None or b is None:
        return "the model differs"
    if a.fingerprint == b.fingerprint:
        return (
            "which of the model's tensors are parameters and which are buffers differs, or the "
            "swarm was started by another version of p2pfl-torrent"
        )
    for here, there in zip(a.first_tensors, b.first_tensors, strict=False):
        if here != there and here.name == there.name:
            return (
                f"the model's tensor {here.name!r} is {_tensor_text(here)} here and "
                f"{_tensor_text(there)} there"
            )
        if here != there:
            return (
                f"the model has tensor {here.name!r} {_tensor_text(here)} here, and in its place "
                f"{there.name!r} {_tensor_text(there)} there"
            )
    if a.count == b.count:
        last = a.first_tensors[-1].name
        return f"the models differ in tensors after {last!r}, or in which weights are tied"
    tensors = "1 tensor" if a.count == 1 else f"{a.count} tensors"
    text = f"the model has {tensors} here and {b.count} there"
    where, longer = ("here", a.first_tensors) if a.count > b.count else ("there", b.first_tensors)
    for tensor in longer[min(a.count, b.count) :]:  # the first additional one, if it is listed
        return f"{text}: {tensor.name!r} {_tensor_text(tensor)} is only {where}"
    return text


def _tensor_text(tensor: TensorSpec) -> str:
    return f"{tensor.dtype}{list(tensor.shape)}"


def _decode_outline(term: str) -> ModelOutline | None:
    """Decode another peer's term; None if it is not an outline."""
    try:
        outline = msgspec.json.decode(term, type=prepared(ModelOutline))
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None
    return outline if outline.first_tensors else None

"""Explains how the settings of two swarms differ, by the keys that users can change."""

import hashlib
import re

import msgspec
from msgspec.structs import replace

from p2pfl_torrent.config.config_schema import terms_by_key
from p2pfl_torrent.config.open_keys import TIMING_KEYS
from p2pfl_torrent.config.own_values import first_layer, own_value
from p2pfl_torrent.config.sections import Sections
from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.errors import shorten
from p2pfl_torrent.core.membership.registered_topologies import is_registered
from p2pfl_torrent.core.model.codecs import CODECS
from p2pfl_torrent.core.model.tensor_order import infer_order, reorder_spec
from p2pfl_torrent.core.model.tensors import FROZEN_HASH, ModelSpec, TensorSpec
from p2pfl_torrent.core.terms.genesis import RoundTerms, Terms, differences
from p2pfl_torrent.core.terms.meanings import (
    AGREED,
    EXTRA_STATE_OF,
    FROZEN_HINT,
    INHERITED,
    LAYER,
    LAYERS,
    START_AGAIN,
    adopt_meanings,
    is_meaning,
    other_layers,
)
from p2pfl_torrent.core.terms.run_rules import EVEN_CUT, coarse_cut_of

MAX_OUTLINE = 4096
"""Most bytes for the list of tensors in a genesis: about 100 tensors, which is enough to find the
first difference between two models. A large model's full list would not fit."""

OTHER_CUT = "chunk.num_chunks differs"
OTHER_CLASSES = " (if the head differs, the sites probably have different classes)"
OTHER_VERSION = "the swarm there was started by another version of p2pfl-torrent"
_LABELS = {*CODECS, "delta", "zstd"}  # other parts of a label tell versions apart
_CHOSEN_CODECS = {"progressive", "none"}  # by ``federate.mode: auto``

_DERIVED_TERMS = {
    "topology.graph": "the hash of topology.custom_graph and topology.members",
    "topology.groups": "the number of groups (topology.group_size)",
    "privacy.noise_shares": "the number of members that share the noise (privacy.conspirators)",
    "secure_sums.needed": "the size of a sum (federate.secure_absent)",
}
"""How messages name the terms whose values are not those of a key."""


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


def names_buffers(term: str) -> bool:
    """Whether a ``model_term`` says which tensors are buffers."""
    outline = _decode_outline(term)
    return outline is not None and bool(outline.buffers)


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


_SAME_NETWORK = (
    'build the same network at every site, or pass same={"layers": None} if it may differ'
)
_SAME_STATE = (
    "that is a hash of what get_extra_state returns, which is not exchanged: give it the same "
    "value at every site, or list it in chunk.exclude if each site has its own"
)
_NOT_LISTED = (FROZEN_HINT, INHERITED, LAYER, LAYERS, EXTRA_STATE_OF)


def explain_differences(ours: Terms, theirs: Terms) -> str:
    """List every difference by its key: ``federate.total_round_num is 8 here and 10 there``.

    Terms that only follow from another difference are left out. Of a layout only the hash is known.
    Its possible causes are listed if model and ``chunk.architecture`` are the same, as a difference
    in these explains it.
    """
    found = _switched_features(ours, theirs) + _timing_differences(ours.rounds, theirs.rounds)
    if is_registered(ours.topology.type) or is_registered(theirs.topology.type):
        found += _graph_differences(ours, theirs)
        theirs = replace(theirs, topology=replace(theirs.topology, graph=ours.topology.graph))
    theirs = _without_consequences(ours, theirs)
    is_even = EVEN_CUT in (ours.architecture, theirs.architecture)  # no key chooses that
    timing = {term: getattr(ours.rounds, term) for term in TIMING_KEYS}
    alike = replace(
        theirs,
        model=ours.model,
        layout=ours.layout,
        architecture=ours.architecture if is_even else theirs.architecture,
        compared=ours.compared,
        rounds=replace(theirs.rounds, written=ours.rounds.written, **timing),
        admission=replace(theirs.admission, allowed=ours.admission.allowed),
        compression=as_configured(theirs.compression),
    )
    configured = as_configured(ours.compression)
    for path, values in differences(replace(ours, compression=configured), alike).items():
        found.append(f"{_key_of(path)} is {values}")
    found += _frozen_differences(dict(ours.compared), dict(theirs.compared))
    if ours.model == theirs.model:
        found += _structure_differences(dict(ours.compared), dict(theirs.compared))
    if ours.model != theirs.model:
        found.append(_model_difference(ours.model, theirs.model))
    elif coarse_cut_of(ours) != coarse_cut_of(theirs):
        found = found or [OTHER_CUT]
    elif ours.layout != theirs.layout and ours.architecture == theirs.architecture:
        found.append(_layout_difference(ours.architecture))
    elif is_even and replace(ours, compression=theirs.compression) != theirs and not found:
        found.append(_layout_difference(EVEN_CUT))
    has_other_label = ours.compression != theirs.compression and configured == alike.compression
    return OTHER_VERSION if has_other_label and not found else "; ".join(found)


def explain_stored_differences(ours: Terms, stored: Terms) -> str:
    """As ``explain_differences``, for a stored run, whose schedule may be changed."""
    text = explain_differences(ours, stored.with_schedule(ours.rounds))
    if stored.drift_correction and not ours.drift_correction:  # as after a repeated ``init``
        return f"{text} (that run needs the line `drift_correction: auto` under `federate:`)"
    return text


def _key_of(path: str) -> str:
    """Return the configuration key that sets a term."""
    keys = (key for key, term in terms_by_key(Sections).items() if term == path)
    return _DERIVED_TERMS.get(path) or next(keys, path)


def _switched_features(ours: Terms, theirs: Terms) -> list[str]:
    """Describe the features that only one side has, and lists of members that differ."""
    found = []
    for key, here, there in (
        ("federate.secure_sums", ours.secure_sums, theirs.secure_sums),
        ("privacy.clip_norm", ours.privacy, theirs.privacy),
        ("federate.shared_metrics", ours.metrics, theirs.metrics),
        ("federate.drift_correction", ours.drift_correction, theirs.drift_correction),
        ("federate.adam_correction", ours.adam_correction, theirs.adam_correction),
    ):
        if bool(here) != bool(there):
            states = ("on", "off") if here else ("off", "on")
            found.append(f"{key} is {states[0]} here and {states[1]} there")
    if _have_other_lists(ours, theirs):
        found.append("security.allow differs")
    return found


def _graph_differences(ours: Terms, theirs: Terms) -> list[str]:
    """Describe a registered topology whose graphs differ although its arguments are the same."""
    here = ours.seed, ours.rounds.client_num, replace(ours.topology, graph="")
    there = theirs.seed, theirs.rounds.client_num, replace(theirs.topology, graph="")
    if here != there or ours.topology.graph == theirs.topology.graph:
        return []
    return [
        f"the function of topology {ours.topology.type!r} returns other graphs here than there "
        "(compare its code, the versions of networkx, and topology.members)"
    ]


def _timing_differences(ours: RoundTerms, theirs: RoundTerms) -> list[str]:
    """Describe the differences in the terms that make a deadline.

    A default is shown as "unset": a user who copied its number would set a deadline.
    """
    found = []
    for term, key in TIMING_KEYS.items():
        here = getattr(ours, term) if ours.is_set(term) else "unset"
        there = getattr(theirs, term) if theirs.is_set(term) else "unset"
        if here != there:
            found.append(f"{key} is {here} here and {there} there")
    return found


def _have_other_lists(ours: Terms, theirs: Terms) -> bool:
    here, there = (
        terms.admission.allowed or (terms.secure_sums.members if terms.secure_sums else "")
        for terms in (ours, theirs)
    )
    return bool(here and there) and here != there


def _without_consequences(ours: Terms, theirs: Terms) -> Terms:
    """Return their terms with our values for ``_switched_features``, and for what nobody set."""
    same = {"drift_correction", "adam_correction"}
    if (ours.secure_sums is None) != (theirs.secure_sums is None):
        same |= {"secure_sums", "privacy.noise_shares", "start_weights"}
    if (ours.privacy is None) != (theirs.privacy is None):
        same |= {"privacy", "secure_sums.range"}
    if (ours.metrics is None) != (theirs.metrics is None):
        same |= {"metrics", "model", "layout"}
    elif ours.metrics and theirs.metrics and ours.metrics != theirs.metrics:
        same |= {"model", "layout"}  # the metrics travel as tensors
    if _have_other_lists(ours, theirs):
        same |= {"secure_sums.needed", "secure_sums.members", "privacy.noise_shares"}
    if ours.admission.policy != theirs.admission.policy:
        same |= {"admission.authorities", "secure_sums.members"}
    if ours.secure_sums != theirs.secure_sums:
        same |= {"privacy.noise_shares"}
        if any(
            t.secure_sums and t.secure_sums.needed == t.rounds.min_members for t in (ours, theirs)
        ):
            same |= {"rounds.min_members"}
    if ours.privacy != theirs.privacy and (ours.privacy or theirs.privacy):
        same |= {"secure_sums.range"}
    if ours.aggregator != theirs.aggregator:
        same |= {"aggregation"}
    has_other_mode = ours.mode != theirs.mode
    if has_other_mode:
        same |= {"collect_share", "fragment_share", "rounds.max_staleness", "rounds.fill", "layout"}
        if "reduce" in (ours.mode, theirs.mode):
            same |= {"topology", "architecture", "compared"}
    has_other_stages = any(
        getattr(ours, name) != getattr(theirs, name)
        for name in (
            "secure_sums",
            "aggregator",
            "clip_norm",
            "drift_correction",
            "adam_correction",
        )
    )
    if {as_configured(ours.compression), as_configured(theirs.compression)} == _CHOSEN_CODECS:
        same |= {"compression"} if has_other_mode or has_other_stages else set()
    if ours.compression != theirs.compression or has_other_stages:
        same |= {"layout"}
        if _have_same_tensors(ours.model, theirs.model):
            same |= {"model"}  # some stages add the names of the buffers
    if ours.rounds.client_num != theirs.rounds.client_num or ours.topology != theirs.topology:
        same |= {"topology.groups", "topology.sections"} if ours.rounds != theirs.rounds else set()
        same |= {"layout"} if ours.mode == "reduce" else set()  # which is cut for the members
    for path in sorted(same):
        outer, _, inner = path.partition(".")
        here, there = getattr(ours, outer), getattr(theirs, outer)
        if not inner:
            theirs = replace(theirs, **{outer: here})
        elif here is not None and there is not None:
            theirs = replace(theirs, **{outer: replace(there, **{inner: getattr(here, inner)})})
    return theirs


def _have_same_tensors(ours: str, theirs: str) -> bool:
    a, b = _decode_outline(ours), _decode_outline(theirs)
    return a is not None and b is not None and a.fingerprint == b.fingerprint


def protects_more(ours: Terms, theirs: Terms) -> bool:
    """Whether a site would give up some protection of its data by taking the other terms."""
    return any(a > b for a, b in zip(_protection(ours), _protection(theirs), strict=True))


def _protection(terms: Terms) -> tuple[float, ...]:
    sums, privacy = terms.secure_sums, terms.privacy
    is_protected = sums is not None or privacy is not None
    return (
        terms.admission.policy != "open",
        not terms.admission.admits_new_keys,
        sums.needed if sums else 0,
        privacy is not None,
        privacy.noise_multiplier if privacy else 0,
        is_protected and terms.start_weights == "same",
    )


def advise(ours: Terms, theirs: Terms, other: str) -> str:
    """Say what a peer that a swarm has refused should do; never to give up protection.

    Args:
        other: names the peer that has the other terms.
    """
    if protects_more(ours, theirs):
        return (
            f"Keep this site's settings, which protect more: ask {other} to start again with the "
            "swarm's current file, and then start this site again."
        )
    if protects_more(theirs, ours):
        return "Get the swarm's current file, and start this site again."
    if advice := advise_on_agreement(ours, theirs):
        return advice
    if (ours.mode, theirs.mode) == ("swarm", "reduce"):
        return "Leave out federate.mode here, and this site follows the swarm."
    unequal = set(adopt_meanings(ours.compared, theirs.compared)) ^ set(theirs.compared)
    if any(is_meaning(subject) for subject, _ in unequal):
        return (
            "The sites would mean different things by the same weights: agree on these values and "
            f"their order, and correct the program here or at {other}."
        )
    return (
        "Use the same configuration and model as its members, or another swarm.name for a swarm of "
        "your own."
    )


def advise_on_agreement(ours: Terms, theirs: Terms) -> str:
    """Say what to do if two sites do not have the same result of ``agree``; empty if they have."""
    results = {dict(terms.compared).get(AGREED) for terms in (ours, theirs)}
    if len(results) == 1:
        return ""
    if None in results:
        return "Call p2pfl_torrent.agree at every site, and pass on its result's config."
    return f"The two sites have agreed separately. {START_AGAIN}"


def _frozen_differences(ours: dict[str, str], theirs: dict[str, str]) -> list[str]:
    """Describe how two values of ``ModelSpec.compared`` differ."""
    here, there = ours.pop(FROZEN_HASH, None), theirs.pop(FROZEN_HASH, None)
    found = [
        f"{shorten(key)} is {ours.get(key, 'unset')} here and "
        f"{shorten(theirs.get(key, 'unset'))} there{own_value(ours.get(key, ''))}"
        for key in sorted(ours.keys() | theirs.keys())
        if ours.get(key) != theirs.get(key) and not key.startswith(_NOT_LISTED)
    ]
    if here != there and None in (here, there):
        where = "there" if here is None else "here"
        return [f"frozen weights are compared only {where} (chunk.frozen)"]
    if here != there:
        found.append(
            f"the frozen weights differ{_first_frozen_difference(ours, theirs)} (they need the "
            "same base model, dtype, and seed of new layers, or chunk.frozen: send or local at "
            "every peer)"
        )
    return found


def _structure_differences(ours: dict[str, str], theirs: dict[str, str]) -> list[str]:
    """Describe the first layer and the first extra state that both sites have, and that differ."""
    found = []
    if layers := other_layers(ours, theirs):
        tag, path = first_layer(layers)
        here, there = layers[tag]
        found.append(f"{LAYER}{path!a} is {here} here and {shorten(there)} there ({_SAME_NETWORK})")
    differing = (key for key, value in ours.items() if theirs.get(key, value) != value)
    if key := next((key for key in differing if key.startswith(EXTRA_STATE_OF)), None):
        found.append(f"{key} is {ours[key]} here and {shorten(theirs[key])} there ({_SAME_STATE})")
    return found


def _first_frozen_difference(ours: dict[str, str], theirs: dict[str, str]) -> str:
    """Return " in NAME"; nothing if either side has no hints, as in some stored runs."""
    here = [key for key in ours if key.startswith(FROZEN_HINT)]
    if not any(key.startswith(FROZEN_HINT) for key in theirs):
        return ""
    changed = [key for key in here if theirs.get(key, ours[key]) != ours[key]]
    only_here = [key for key in here if key not in theirs]
    for key in changed or only_here:
        return f" in {key.removeprefix(FROZEN_HINT)}"
    return ""


def as_configured(compression: str) -> str:
    """Return a codec's label without what no key sets, such as the number in ``int8:1024``."""
    parts = [part for part in compression.split("+") if part.partition(":")[0] in _LABELS]
    return re.sub(r"\bint8:\d+", "int8", "+".join(parts) or compression)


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
                f"{_tensor_text(there)} there{_likely_cause(here, there)}"
            )
        if here != there:
            return (
                f"the model has tensor {here.name!r} {_tensor_text(here)} here, and in its place "
                f"{there.name!r} {_tensor_text(there)} there"
            )
    if a.count == b.count:
        last = a.first_tensors[-1].name
        return (
            f"the models differ in tensors after {last!r}{OTHER_CLASSES}, or in which weights "
            "are tied"
        )
    tensors = "1 tensor" if a.count == 1 else f"{a.count} tensors"
    text = f"the model has {tensors} here and {b.count} there"
    where, longer = ("here", a.first_tensors) if a.count > b.count else ("there", b.first_tensors)
    for tensor in longer[min(a.count, b.count) :]:  # the first additional one, if it is listed
        return f"{text}: {tensor.name!r} {_tensor_text(tensor)} is only {where}"
    return text


def _likely_cause(here: TensorSpec, there: TensorSpec) -> str:
    has_other_rows = here.shape[:1] != there.shape[:1] and here.shape[1:] == there.shape[1:]
    return OTHER_CLASSES if has_other_rows else ""


def _tensor_text(tensor: TensorSpec) -> str:
    return f"{tensor.dtype}{list(tensor.shape)}"


def _decode_outline(term: str) -> ModelOutline | None:
    """Decode another peer's term; None if it is not an outline."""
    try:
        outline = msgspec.json.decode(term, type=prepared(ModelOutline))
    except MALFORMED:
        return None
    return outline if outline.first_tensors else None

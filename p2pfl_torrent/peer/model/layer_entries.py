"""Turns a model's layers and extra state into entries of the swarm's terms.

An entry counts only where two sites both have it, so a site may wrap or replace a layer.
"""

import hashlib
import math
from collections.abc import Callable, Collection, Mapping

from p2pfl_torrent.config.own_values import remember_layer
from p2pfl_torrent.core.terms.meanings import (
    EXTRA_STATE_OF,
    LAYERS,
    Compared,
)
from p2pfl_torrent.learning.layer_settings import extra_state_hashes, layer_settings
from p2pfl_torrent.learning.state import (
    Module,
)

MAX_GROUPS = 16  # in which a long list of names is hashed
DIGITS = 8  # of a hash

# A genesis has room for so many layers, of so many descriptions. The rarest ones come first.
MAX_LAYERS = 2048
MAX_KINDS = 64
LISTED_SINGLY = 24  # extra states; later ones are listed in groups
MAX_STATE_NAME = 48  # characters
MAX_TEXT = 80


def layer_entries(model: Module, shared: Collection[str]) -> Compared:
    """Return the entries for the layers around these tensors, which are equal at all sites."""
    tags: dict[str, list[str]] = {}
    for path, text in layer_settings(model, shared).items():
        tags.setdefault(_abridged(text), []).append(remember_layer(path))
    entries = []
    room = MAX_LAYERS
    for text in sorted(tags, key=lambda text: len(tags[text]))[:MAX_KINDS]:
        listed = tags[text][:room]
        room -= len(listed)
        entries.append((LAYERS + text, "".join(listed)))
    return tuple(entries)


def extra_state_entries(model: Module, is_shared: Callable[[str], bool]) -> Compared:
    """Return the entries for the extra states whose names pass this test."""
    hashes = {name: each for name, each in extra_state_hashes(model).items() if is_shared(name)}
    return _entries(EXTRA_STATE_OF, hashes)


def _entries(prefix: str, texts: Mapping[str, str]) -> Compared:
    names = list(texts)
    later = names[LISTED_SINGLY:]
    size = max(1, math.ceil(len(later) / MAX_GROUPS))
    groups = [[name] for name in names[:LISTED_SINGLY]]
    groups += [later[begin : begin + size] for begin in range(0, len(later), size)]
    return tuple(
        (prefix + _name_of(group), _abridged(", ".join(texts[name] for name in group)))
        for group in groups
    )


def _name_of(group: list[str]) -> str:
    """Return a name that two sites have in common only if they mean the same states."""
    first = ascii(group[0][-MAX_STATE_NAME:])
    if len(group) == 1 and len(group[0]) <= MAX_STATE_NAME:
        return first
    further = f" or one of the next {len(group) - 1}" if len(group) > 1 else ""
    return f"{first}{further} ({_hash(' '.join(group))})"


def _abridged(text: str) -> str:
    return text if len(text) <= MAX_TEXT else f"a value with the hash {_hash(text)}"


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:DIGITS]

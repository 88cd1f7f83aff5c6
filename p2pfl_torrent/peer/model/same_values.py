"""Turns the argument ``same``, and a model's own labels, into entries of the swarm's terms."""

import enum
import hashlib
import json
import unicodedata
from collections.abc import KeysView, Mapping, Sequence, ValuesView
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from p2pfl_torrent.config.own_values import remember
from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.parsing.user_input import is_printable_name
from p2pfl_torrent.core.terms.meanings import DECLARED, FROM_MODEL, Compared

MAX_ENTRIES, MAX_NAME = 16, 48
MAX_TEXT = 72  # characters; a longer value is replaced by its hash


@dataclass(frozen=True, slots=True)
class DataClasses:
    """The ``class_to_idx`` of a trainer's data, as a value of ``same``.

    Like a model's labels, and unlike the user's values, it counts only among sites that have one.
    """

    classes: Mapping[Any, Any]


def with_data_classes(same: Any, classes: Mapping[Any, Any] | None) -> Any:
    """Return the argument ``same`` with these classes, unless the user has declared any."""
    if not classes or not isinstance(same, Mapping | None):
        return same
    return {"class_to_idx": DataClasses(classes), **(same or {})}


def split_data_classes(same: Any) -> tuple[Any, Mapping[Any, Any]]:
    """Undo ``with_data_classes``: return the user's argument, and the classes."""
    if isinstance(same, Mapping) and isinstance(found := same.get("class_to_idx"), DataClasses):
        return {name: value for name, value in same.items() if value is not found}, found.classes
    return same, {}


def meanings(same: object, labels: Mapping[str, Any]) -> Compared:
    """Return the entries for ``ModelSpec.compared``.

    Args:
        labels: what the model states. An entry of ``same`` with the same name replaces it.

    Raises:
        ConfigError: ``same`` is not a mapping from names to plain values.
    """
    same = {} if same is None else same
    if not isinstance(same, Mapping) or len(same) > MAX_ENTRIES or not all(map(_is_name, same)):
        raise ConfigError(
            f"same is {quoted(same)}: it must be at most {MAX_ENTRIES} values under names of up to "
            f"{MAX_NAME} characters, such as {{'classes': ['benign', 'malignant']}}."
        )
    entries = {}
    for name in labels.keys() - same.keys():
        with suppress(TypeError, RecursionError):
            entries[FROM_MODEL + name] = _abridged(_as_text(labels[name]))
    for name, value in same.items():
        try:
            if value is not None:
                entries[DECLARED + name] = _abridged(_as_text(value))
        except TypeError, RecursionError:
            raise ConfigError(
                f"same[{name!r}] is {quoted(value)}, which cannot be compared between sites: pass "
                "texts, numbers, lists, dictionaries or arrays, such as tokenizer.get_vocab(). "
                "Sort a set first, since its order differs between sites."
            ) from None
    return tuple(sorted(entries.items()))


def _is_name(name: object) -> bool:
    return isinstance(name, str) and 0 < len(name) <= MAX_NAME and is_printable_name(name)


def _as_text(value: Any) -> str:
    """Return a text that is the same for equal values of any type; TypeError if there is none."""
    if isinstance(value, enum.Enum):
        return _as_text([value.name, value.value])
    if hasattr(value, "to_dict") and hasattr(value, "axes"):  # pandas: labels and order both count
        return _as_text([*value.axes, value.to_numpy()])
    if hasattr(value, "tolist"):
        value = value.tolist()
    if isinstance(value, str):
        return json.dumps(unicodedata.normalize("NFC", value), ensure_ascii=False)
    if value is None or isinstance(value, (int, float, bytes)):
        return repr(value).removesuffix(".0")
    if isinstance(value, Mapping):
        # JSON turns the key 0 into "0", so keys are compared without their quotes.
        pairs = (_as_text(key).strip('"') + ": " + _as_text(each) for key, each in value.items())
        return "{" + ", ".join(sorted(pairs)) + "}"
    if isinstance(value, (Sequence, KeysView, ValuesView)):
        return "[" + ", ".join(map(_as_text, value)) + "]"
    raise TypeError(type(value).__name__)


def _abridged(text: str) -> str:
    if len(text) <= MAX_TEXT and text.isprintable():
        return text
    digest = hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()
    hashed = f"a value with the hash {digest[:32]}"
    remember(hashed, text)
    return hashed

"""Lets objects that an earlier release has pickled load into classes with further fields."""

from collections.abc import Sequence
from dataclasses import MISSING, fields
from typing import Any


def loads_older_pickles[Class: type](cls: Class) -> Class:
    """Give the fields that a pickle lacks their defaults. Apply it above ``dataclass``.

    A frozen class with slots is pickled as a list of values, so new fields must come last.
    """

    def set_state(self: Any, state: Sequence[Any]) -> None:
        for place, field in enumerate(fields(self)):
            if place < len(state):
                value = state[place]
            elif field.default_factory is not MISSING:
                value = field.default_factory()
            else:
                value = field.default
            object.__setattr__(self, field.name, value)

    cls.__setstate__ = set_state  # type: ignore[attr-defined]
    return cls

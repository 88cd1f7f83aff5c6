"""Replaces a built-in function by one that a program can pass around in the same ways."""

import functools
import pkgutil
from collections.abc import Callable
from types import ModuleType
from typing import Any


class _Replacement(functools.partial[Any]):
    """Like a built-in function, it has no frame, is no method in a class, and pickles by name."""

    path: str

    def __get__(self, instance: object, owner: type | None = None) -> _Replacement:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return pkgutil.resolve_name, (self.path,)


def replace_function(module: ModuleType, name: str, function: Callable[..., Any]) -> None:
    """Replace a module's function for good. The new one gets the real one as its first argument."""
    real = getattr(module, name)
    replacement = _Replacement(function, real)
    functools.update_wrapper(replacement, real)
    replacement.path = f"{module.__name__}:{name}"
    setattr(module, name, replacement)

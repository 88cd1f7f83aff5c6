"""Lets compiled code replace the functions in which a round spends most of its time.

Such a function is a *kernel*. Its NumPy code defines the result, and a replacement must return the
same bits, so a process may begin to use replacements at any moment. Only a kernel's docstring can
allow another order of its sums. The package ``kernels`` makes the replacements.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import wraps
from typing import Any

Replacements = Mapping[Callable[..., Any], Callable[..., Any]]
"""Kernel -> the function to call in its place, with the same arguments."""

NUMPY_CODE: dict[Callable[..., Any], Callable[..., Any]] = {}
"""Kernel -> the function that defines it."""

_installed: dict[Callable[..., Any], Callable[..., Any]] = {}
_chosen: ContextVar[Replacements] = ContextVar("replacements of kernels")


class Unsupported(Exception):
    """A replacement leaves these arguments to NumPy, and has changed none of its inputs."""


def kernel[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Mark a function as one that may be replaced."""

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        replacement: Callable[P, T] | None = _chosen.get(_installed).get(call)
        if replacement is not None:
            try:
                return replacement(*args, **kwargs)
            except Unsupported:
                pass
        return function(*args, **kwargs)

    NUMPY_CODE[call] = function
    return call


def install(replacements: Replacements) -> None:
    """Use replacements in all threads from now on."""
    _installed.update(replacements)


@contextmanager
def using(replacements: Replacements) -> Iterator[None]:
    """Use only these replacements in this thread during the block, whichever are installed."""
    token = _chosen.set(replacements)
    try:
        yield
    finally:
        _chosen.reset(token)

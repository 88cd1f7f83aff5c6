"""Lets an object's parts call it back without keeping it alive."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import ParamSpec, TypeVar

_P = ParamSpec("_P")
_T = TypeVar("_T")


def weakly(method: Callable[_P, _T]) -> Callable[_P, _T]:
    """Return a function that calls a bound method; ReferenceError once its object is gone.

    A cycle would keep the user's model until Python's collector runs, and torch does not run that
    when a GPU is full.
    """
    reference = weakref.WeakMethod(method)

    def call(*args: _P.args, **kwargs: _P.kwargs) -> _T:
        if (bound := reference()) is None:
            raise ReferenceError("The peer no longer exists.")
        return bound(*args, **kwargs)

    return call

"""Lets an object's parts call it back without keeping it alive."""

import weakref
from collections.abc import Callable


def weakly[**P, T](method: Callable[P, T]) -> Callable[P, T]:
    """Return a function that calls a bound method; ReferenceError once its object is gone.

    A cycle would keep the user's model until Python's collector runs, and torch does not run that
    when a GPU is full.
    """
    reference = weakref.WeakMethod(method)

    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        if (bound := reference()) is None:
            raise ReferenceError("The peer no longer exists.")
        return bound(*args, **kwargs)

    return call

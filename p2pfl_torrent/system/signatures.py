"""Reads the parameters of functions that the user has written."""

import inspect
from annotationlib import Format
from collections.abc import Callable


def signature_of(function: Callable[..., object], follow_wrapped: bool = True) -> inspect.Signature:
    """Return a function's signature, also if its annotations name what is not imported.

    ``inspect.signature`` evaluates them, and fails on a name that only type checkers know.
    """
    return inspect.signature(  # noqa: TID251
        function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF
    )

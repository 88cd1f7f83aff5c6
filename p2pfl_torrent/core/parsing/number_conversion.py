"""Converts numbers of any type, such as numpy scalars and tensors, to Python's int and float."""

import math


def as_float(value: object) -> float | None:
    """Convert a number of any type to a float; None for anything else.

    A boolean counts as 0 or 1. An array or a tensor must hold a single number. Text is not
    converted.
    """
    value = _item(value)
    if not hasattr(type(value), "__float__"):
        return None
    try:
        return float(value)  # type: ignore[arg-type]  # it has __float__
    except ArithmeticError, TypeError, ValueError:
        return None


def as_int(value: object) -> int | None:
    """Convert a whole number of any type to an int, such as 50.0; None for anything else.

    Booleans give None as well, because a boolean in place of a count is a mistake.
    """
    value = _item(value)
    if isinstance(value, int):
        return None if isinstance(value, bool) else value  # exact: a float could be rounded
    number = as_float(value)
    if number is None or not math.isfinite(number) or not number.is_integer():
        return None
    return int(value)  # type: ignore[call-overload, no-any-return]  # as above


def _item(value: object) -> object:
    """Return the element of a numpy scalar or of an array or tensor with one element.

    Other values are returned unchanged.
    """
    item = getattr(value, "item", None)
    if not callable(item):
        return value
    try:
        return item()
    except RuntimeError, TypeError, ValueError:  # several elements, or none
        return None

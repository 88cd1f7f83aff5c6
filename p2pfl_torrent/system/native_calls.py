"""Calls machine code by this system's convention for C functions."""

import ctypes
from collections.abc import Callable, Sequence
from typing import Any

_NUMBERS: dict[str, Any] = {
    "int64": ctypes.c_int64,
    "float32": ctypes.c_float,
    "float64": ctypes.c_double,
}


def native_function(address: int, arguments: Sequence[str], result: str) -> Callable[..., Any]:
    """Return a function that calls the code at an address. Other threads run during a call.

    Args:
        arguments: ``int64``, ``float32``, ``float64``, or a type and ``*`` for an address.
        result: the type of a number, or ``none``.
    """
    types = (ctypes.c_void_p if each.endswith("*") else _NUMBERS[each] for each in arguments)
    return ctypes.CFUNCTYPE(None if result == "none" else _NUMBERS[result], *types)(address)

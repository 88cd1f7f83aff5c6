"""Makes decoding with msgspec safe in several threads."""

from __future__ import annotations

from threading import RLock
from typing import TypeVar

import msgspec

T = TypeVar("T")

MALFORMED = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""What decoding raises for damaged data."""

_PREPARING = RLock()


def prepared(kind: T) -> T:
    """Return a type that msgspec may now decode or convert into, in any thread.

    msgspec analyses a class at its first use, and stores the result in the class before it is
    complete. Another thread that uses the class meanwhile crashes the interpreter. So every type
    that is given to msgspec passes through here; ``tests/core/test_decoding.py`` checks that.
    """
    with _PREPARING:
        msgspec.msgpack.Decoder(kind)
    return kind

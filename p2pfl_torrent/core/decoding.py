"""Makes decoding with msgspec safe, in several threads and for data from other peers."""

from collections.abc import Callable
from threading import RLock

import msgspec

from p2pfl_torrent.core.errors import RemoteProtocolError

MALFORMED = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""What decoding raises for damaged data."""

_PREPARING = RLock()


def prepared[T](kind: T) -> T:
    """Return a type that msgspec may now decode or convert into, in any thread.

    msgspec analyses a class at its first use, and stores the result in the class before it is
    complete. Another thread that uses the class meanwhile crashes the interpreter. So every type
    that is given to msgspec passes through here; ``tests/core/test_decoding.py`` checks that.
    """
    with _PREPARING:
        msgspec.msgpack.Decoder(kind)
    return kind


def decode_remote[Data, T](decode: Callable[[Data], T], data: Data, what: str) -> T:
    """Decode data from another peer; RemoteProtocolError, naming ``what``, if it is malformed."""
    try:
        return decode(data)
    except MALFORMED as error:
        raise RemoteProtocolError(f"malformed {what} ({error})") from error

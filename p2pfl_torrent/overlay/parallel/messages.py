"""The messages by which two peers agree on further connections, and open them."""

import struct
from dataclasses import dataclass

from p2pfl_torrent.core.errors import RemoteProtocolError

PROTOCOL_ID = "/p2pfl-torrent/parallel/1.0.0"

MAX_CONNECTIONS = 16  # to one peer, with the main one; the further ones have the slots from 1
TOKEN_BYTES = 8

WISH = struct.Struct(f"!BBH{TOKEN_BYTES}s")
JOIN = struct.Struct(f"!{TOKEN_BYTES}sB")  # the listener's token, and the slot
JOINED = b"\x01"


@dataclass(frozen=True, slots=True)
class Wish:
    """What one side of a main connection wants. It is both the request and the response.

    Attributes:
        is_wanted: whether the sender wants further connections for its own data.
        allowed: how many connections it allows, with the main one.
        lost_slots: those whose connections it has lost. The other side may not have noticed.
        token: names the main connection in a further one's first message to the sender.
    """

    is_wanted: bool
    allowed: int
    lost_slots: frozenset[int]
    token: bytes

    def encode(self) -> bytes:
        """Return the message's bytes."""
        lost = sum(1 << slot for slot in self.lost_slots)
        return WISH.pack(self.is_wanted, self.allowed, lost, self.token)


def decode_wish(data: bytes | bytearray) -> Wish:
    """Decode a :class:`Wish`; RemoteProtocolError if it is malformed."""
    if len(data) != WISH.size:
        raise RemoteProtocolError("a wish for connections of another length")
    is_wanted, allowed, lost, token = WISH.unpack(data)
    if is_wanted > 1 or not allowed:
        raise RemoteProtocolError("a malformed wish for connections")
    lost_slots = frozenset(slot for slot in range(1, MAX_CONNECTIONS) if lost >> slot & 1)
    return Wish(bool(is_wanted), min(allowed, MAX_CONNECTIONS), lost_slots, token)


def decode_join(data: bytes) -> tuple[bytes, int]:
    """Return the token and the slot of a further connection; RemoteProtocolError if malformed."""
    if len(data) != JOIN.size:
        raise RemoteProtocolError("a further connection's first message has another length")
    token, slot = JOIN.unpack(data)
    if not 0 < slot < MAX_CONNECTIONS:
        raise RemoteProtocolError("a further connection has no valid slot")
    return token, slot

"""Two-byte aliases for the 32-byte ids of updates in the messages of one stream.

Most messages concern the same few updates. Without aliases, requests and announcements for small
chunks would consist mostly of ids. Both ends number the ids in the order in which they are sent,
so no message has to assign an alias.
"""

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.transfer.manifest import HASH_BYTES

MAX_ALIASES = 1024  # ids with an alias: the updates of a few rounds, 32 KiB per direction
ALIAS_BYTES = 2


class UpdateAliases:
    """Aliases for one direction of one stream: those of the last ``MAX_ALIASES`` new ids."""

    def __init__(self) -> None:
        self._updates = bytearray()  # the ids, in the order of their aliases
        self._next = 0

    def encode(self, update: bytes) -> bytes:
        """The bytes to send for an update: its alias, or its id if it has no alias yet."""
        alias = self._find(update)
        if alias is not None:
            return alias.to_bytes(ALIAS_BYTES, "big")
        self._add(update)
        return update

    def decode(self, ref: bytes) -> bytes:
        """The id of the update for which these bytes were sent.

        Raises:
            RemoteProtocolError: the bytes are neither an id nor an assigned alias.
        """
        if len(ref) == HASH_BYTES:
            if self._find(ref) is None:
                self._add(ref)
            return ref
        if len(ref) != ALIAS_BYTES:
            raise RemoteProtocolError(f"reference of {len(ref)} bytes to an update")
        alias = int.from_bytes(ref, "big")
        if alias * HASH_BYTES >= len(self._updates):
            raise RemoteProtocolError(f"update alias {alias} is not assigned")
        return bytes(self._updates[alias * HASH_BYTES : (alias + 1) * HASH_BYTES])

    def _find(self, update: bytes) -> int | None:
        """Return the alias of an id, or None. The latest ids are the likeliest, and come first."""
        newest_end = self._next * HASH_BYTES
        for start, end in ((0, newest_end), (newest_end, len(self._updates))):
            while (at := self._updates.rfind(update, start, end)) >= 0:
                alias, offset = divmod(at, HASH_BYTES)
                if not offset:
                    return alias
                end = (alias + 1) * HASH_BYTES  # the match spans two ids
        return None

    def _add(self, update: bytes) -> None:
        self._updates[self._next * HASH_BYTES : (self._next + 1) * HASH_BYTES] = update
        self._next = (self._next + 1) % MAX_ALIASES

"""A set of chunk indices with one bit per chunk, encoded as in BitTorrent (BEP 3).

The most significant bit of the first byte stands for chunk 0.
"""

from collections.abc import Iterable, Iterator

from p2pfl_torrent.core.errors import RemoteProtocolError

# For each byte value, the positions of its set bits, from the most significant bit on.
_BITS = tuple(tuple(bit for bit in range(8) if byte & (0x80 >> bit)) for byte in range(256))


class Bitfield:
    """A bitfield of fixed length that keeps count of its set bits."""

    __slots__ = ("_bits", "_count", "_first", "_length")

    def __init__(self, length: int) -> None:
        self._length = length
        self._first = 8 * ((length + 7) // 8) - 1  # position of chunk 0's bit in `_bits`
        self._bits = 0
        self._count = 0

    @classmethod
    def full(cls, length: int) -> Bitfield:
        """A bitfield with every bit set."""
        field = cls(length)
        field._bits = ((1 << length) - 1) << (field._first + 1 - length)
        field._count = length
        return field

    @classmethod
    def from_indices(cls, length: int, indices: Iterable[int]) -> Bitfield:
        """A bitfield with the bits at these indices set."""
        field = cls(length)
        if isinstance(indices, Bitfield) and indices._length == length:
            field._bits, field._count = indices._bits, indices._count
            return field
        for index in indices:
            field.add(index)
        return field

    @classmethod
    def from_bytes(cls, data: bytes, length: int) -> Bitfield:
        """Decode a bitfield that a peer sent.

        Raises:
            RemoteProtocolError: the length is wrong, or a spare bit at the end is set.
        """
        field = cls(length)
        if 8 * len(data) != field._first + 1:
            raise RemoteProtocolError(f"bitfield of {len(data)} bytes for {length} chunks")
        if length % 8 and data[-1] & (0xFF >> (length % 8)):
            raise RemoteProtocolError("bitfield with spare bits set")
        field._bits = int.from_bytes(data, "big")
        field._count = field._bits.bit_count()
        return field

    def to_bytes(self) -> bytes:
        """The encoding on the wire, ``ceil(length / 8)`` bytes."""
        return self._bits.to_bytes((self._length + 7) // 8, "big")

    def to_int(self) -> int:
        """The bits as one integer, for bitwise operations on all of them at once."""
        return self._bits

    def add(self, index: int) -> bool:
        """Set a bit; returns False if it was already set."""
        if not 0 <= index < self._length:
            raise IndexError(index)
        bit = 1 << (self._first - index)
        if self._bits & bit:
            return False
        self._bits |= bit
        self._count += 1
        return True

    def update(self, indices: Iterable[int]) -> Iterable[int]:
        """Set several bits, and return the indices of those that were not set."""
        if not isinstance(indices, Bitfield) or indices._length != self._length:
            return [index for index in indices if self.add(index)]
        bits = indices._bits & ~self._bits
        if not bits:
            return ()
        new = Bitfield(self._length)
        new._bits, new._count = bits, bits.bit_count()
        self._bits |= bits
        self._count += new._count
        return new

    def discard(self, index: int) -> bool:
        """Clear a bit; returns False if it was not set."""
        if index not in self:
            return False
        self._bits ^= 1 << (self._first - index)
        self._count -= 1
        return True

    def __invert__(self) -> Bitfield:
        field = Bitfield.full(self._length)
        field._bits ^= self._bits
        field._count -= self._count
        return field

    def __sub__(self, other: Bitfield) -> Bitfield:
        field = Bitfield(self._length)
        field._bits = self._bits & ~other._bits
        field._count = field._bits.bit_count()
        return field

    def __contains__(self, index: int) -> bool:
        if not 0 <= index < self._length:
            raise IndexError(index)
        return self._bits >> (self._first - index) & 1 == 1

    def has_all(self, indices: Iterable[int]) -> bool:
        """Whether the bits at all these indices are set."""
        return all(map(self.__contains__, indices))

    def __iter__(self) -> Iterator[int]:
        if self._count == self._length or not self._count:
            return iter(range(self._count))
        data = enumerate(self.to_bytes())
        return iter([8 * index + bit for index, byte in data if byte for bit in _BITS[byte]])

    def __len__(self) -> int:
        """Number of bits, whether set or not."""
        return self._length

    @property
    def count(self) -> int:
        """Number of bits set."""
        return self._count

    @property
    def complete(self) -> bool:
        """Whether every bit is set."""
        return self._count == self._length

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Bitfield):
            return NotImplemented
        return self._length == other._length and self._bits == other._bits

    __hash__ = None  # type: ignore[assignment]  # mutable

    def __repr__(self) -> str:
        return "Bitfield('" + "".join("1" if i in self else "0" for i in range(self._length)) + "')"

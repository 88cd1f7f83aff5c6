"""Reuses large buffers, because fresh memory is expensive.

The kernel needs 0.65 ms to clear a mebibyte, which SHA-256 hashes in 0.6 ms and a copy moves in 0.1
ms (measured on two machines).
"""

MIN_BUFFER = 64 << 10  # bytes; the allocator reuses smaller buffers itself
MAX_POOL_BYTES = 8 << 20  # bytes in total: the five pieces of up to 1.2 MB that a peer sends at a
# time


class BufferPool:
    """Buffers that are not in use.

    Attributes:
        pooled_bytes: total size of the buffers.
    """

    def __init__(self) -> None:
        self._free: list[bytearray] = []
        self.pooled_bytes = 0

    def acquire(self, size: int) -> memoryview:
        """A writable buffer of ``size`` bytes, with arbitrary content."""
        if size >= MIN_BUFFER:
            for index in range(len(self._free) - 1, -1, -1):
                if size <= len(self._free[index]) <= 2 * size:  # a much larger one would waste
                    # memory that is not counted
                    buffer = self._free.pop(index)
                    self.pooled_bytes -= len(buffer)
                    return memoryview(buffer)[:size]
        return memoryview(bytearray(size))

    def release(self, view: memoryview) -> None:
        """Return a buffer from ``acquire``. The caller must no longer use any view of it."""
        buffer = view.obj
        assert isinstance(buffer, bytearray)
        if MIN_BUFFER <= len(buffer) <= MAX_POOL_BYTES:
            self._free.append(buffer)
            self.pooled_bytes += len(buffer)
            while self.pooled_bytes > MAX_POOL_BYTES:  # pieces grow as a link's rate is measured
                self.pooled_bytes -= len(self._free.pop(0))

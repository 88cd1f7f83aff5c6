"""A checksum that finds damage to a file ten times as fast as its hash does.

It adds up the 64-bit words of each page, and hashes these sums. That finds any changed word, and
pages that are lost, stale or swapped. It is no defence against somebody who chooses the changes, so
it only compares a peer's own file with the bytes that the same process has hashed.
"""

import numpy as np
import numpy.typing as npt
from blake3 import blake3

PAGE_BYTES = 4096
WORD_BYTES = 8


class PageSums:
    """The checksum of parts of one file."""

    def __init__(self) -> None:
        self._parts: list[slice] = []
        self._hasher = blake3()

    def add(self, offset: int, data: npt.NDArray[np.uint8]) -> None:
        """Add the bytes that the file has at an offset."""
        self._parts.append(slice(offset, offset + len(data)))
        _add_sums(self._hasher, data)

    def matches(self, file: memoryview) -> bool:
        """Whether a file still has the bytes that were added."""
        content = np.frombuffer(file, np.uint8)
        hasher = blake3()
        for part in self._parts:
            _add_sums(hasher, content[part])
        return hasher.digest() == self._hasher.digest()


def _add_sums(hasher: blake3, data: npt.NDArray[np.uint8]) -> None:
    end = len(data) - len(data) % PAGE_BYTES
    if end:
        pages = data[:end].view(np.uint64).reshape(-1, PAGE_BYTES // WORD_BYTES)
        hasher.update(pages.sum(axis=1).tobytes())
    hasher.update(memoryview(data[end:]))

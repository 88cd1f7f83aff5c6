"""Memory-mapped files, which the kernel caches and drops when it needs the memory.

They are mapped for reading only: writing to a mapping kills the process if the disk is full.
"""

import mmap
from pathlib import Path
from typing import IO

from p2pfl_torrent.system.files import open_file, write_at


def map_file(path: Path, offset: int = 0, size: int | None = None) -> memoryview:
    """Map ``size`` bytes of a file from ``offset``, read-only. The view keeps its mapping alive.

    Raises:
        OSError: the file does not exist or cannot be read.
        ValueError: the file is shorter than that, or empty.
    """
    with open_file(path) as file:
        return map_open_file(file, offset, size)


def map_open_file(file: IO[bytes], offset: int = 0, size: int | None = None) -> memoryview:
    """As ``map_file``. The view stays valid when the file is closed."""
    length = file.seek(0, 2)
    if size is None:
        size = length - offset
    if size <= 0 or offset + size > length:
        raise ValueError(f"{length} bytes long instead of {offset + size}")
    start = offset - offset % mmap.ALLOCATIONGRANULARITY
    mapping = mmap.mmap(file.fileno(), size + offset - start, access=mmap.ACCESS_READ, offset=start)
    return memoryview(mapping)[offset - start :]


def write_all(descriptor: int, data: bytes | bytearray | memoryview, offset: int) -> None:
    """Write all of ``data`` to a file at ``offset``.

    Raises:
        OSError: the disk is full or fails.
    """
    view = memoryview(data)
    while view:
        written = write_at(descriptor, view, offset)
        view, offset = view[written:], offset + written

"""Atomic file writes: after a crash, a file is complete or absent."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from io import FileIO
from pathlib import Path

from p2pfl_torrent.store.mapped import write_all
from p2pfl_torrent.store.store_errors import storage_error
from p2pfl_torrent.system.files import (
    open_file,
    remove_without_waiting,
    replace,
    sync_directory,
    sync_file,
)

Part = bytes | bytearray | memoryview


def replace_file(path: Path, parts: Iterable[Part], *, is_durable: bool = True) -> None:
    """Write a file atomically; ``is_durable`` as in ``atomic_file``.

    Raises:
        StoreError: the disk is full or fails. An older file of that name is unchanged.
    """
    with atomic_file(path, is_durable=is_durable) as file:
        offset = 0
        for part in parts:
            write_all(file.fileno(), part, offset)
            offset += len(part)


@contextmanager
def atomic_file(path: Path, *, is_durable: bool = True) -> Iterator[FileIO]:
    """Open a temporary file that replaces ``path`` at the end of the block.

    Args:
        is_durable: whether to wait for the disk, so that the file survives a power cut.

    Raises:
        StoreError: the disk is full or fails. After this or any other error in the block, an older
            file is unchanged.
    """
    temporary = path.with_suffix(".tmp")
    try:
        try:
            with open_file(temporary, "w+") as file:
                yield file
                if is_durable:
                    sync_file(file.fileno())
            replace(temporary, path)
            if is_durable:
                sync_directory(path.parent)
        except BaseException:
            remove_without_waiting(temporary)
            raise
    except OSError as error:
        raise storage_error(path, error) from error

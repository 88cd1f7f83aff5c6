"""Lets only one peer at a time use a state directory."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pfl_torrent.store.store_errors import StoreError, storage_error
from p2pfl_torrent.system.files import lock_directory, open_descriptor, try_lock
from p2pfl_torrent.system.processes import after_fork_in_child

LOCK_FILE = "lock"

_held: dict[int, Path | None] = {}
"""The descriptors of open lock files, each with its directory once it has the lock."""


def _release() -> None:
    """Release the locks in a forked child, such as a data loader's worker.

    A worker can outlive a parent that is killed, and would keep the directory locked.
    """
    while _held:
        os.close(_held.popitem()[0])


after_fork_in_child(_release)


@contextmanager
def locked(state_dir: Path, name: str = LOCK_FILE) -> Iterator[None]:
    """Lock a directory during the block. The system releases the lock when the process ends.

    Args:
        name: of the lock's file.

    Raises:
        StoreError: another peer uses the directory, or it cannot be written.
    """
    try:
        descriptor = open_descriptor(state_dir / name, os.O_RDWR | os.O_CREAT)
    except OSError as error:
        raise storage_error(state_dir, error) from error
    _held[descriptor] = None
    try:
        try:
            is_ours = try_lock(descriptor)
        except OSError as error:
            raise StoreError(
                f"{state_dir} is on a drive without file locks ({error.strerror}), such as some "
                "network drives: set state_dir to a directory on a local disk."
            ) from error
        if not is_ours and state_dir.resolve() in _held.copy().values():
            raise StoreError(
                f"{state_dir} is in use by another peer of this process. If that is the site of an "
                "earlier job, write `with attach(...) as site:`, which ends it after an error too. "
                "Otherwise give each peer its own state_dir."
            )
        if not is_ours:
            raise StoreError(
                f"{state_dir} is in use by another peer: stop it, or give this one its own "
                "state_dir."
            )
        _held[descriptor] = state_dir.resolve()
        with _spared_by_cleaners(state_dir):
            yield
    finally:
        _close(descriptor)


def is_locked(state_dir: Path, name: str) -> bool:
    """Whether a peer has locked a directory. OSError if it has no such file, or no locks."""
    descriptor = open_descriptor(state_dir / name, os.O_RDWR)
    try:
        return not try_lock(descriptor, is_shared=True)
    finally:
        os.close(descriptor)


@contextmanager
def _spared_by_cleaners(directory: Path) -> Iterator[None]:
    """Lock the directory itself: ``systemd-tmpfiles`` then deletes no old files below it."""
    descriptor = lock_directory(directory)
    if descriptor is not None:
        _held[descriptor] = None
    try:
        yield
    finally:
        if descriptor is not None:
            _close(descriptor)


def _close(descriptor: int) -> None:
    if descriptor in _held:  # a forked child has closed it already
        del _held[descriptor]
        os.close(descriptor)

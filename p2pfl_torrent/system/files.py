"""Files that behave on Windows as on Linux and macOS. All functions raise OSError if they fail.

Windows does not delete or replace a file that is open or mapped. It does rename such a file if it
was opened by ``open_descriptor``. So ``remove`` and ``replace`` move it out of the way, to a name
that ends in ``.tmp``, and Windows deletes it when its last user closes it.
"""

from __future__ import annotations

import os
import secrets
import shlex
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from io import FileIO
from pathlib import Path
from typing import TypeVar

if sys.platform == "win32":
    import msvcrt
    import threading

    from p2pfl_torrent.system import win32

    # Windows has no pread and pwrite, so threads that share a file must take turns with its offset.
    _offset_locks = [threading.Lock() for _ in range(16)]
else:
    import fcntl

T = TypeVar("T")
AnyPath = str | os.PathLike[str]

PRIVATE = 0o600
"""The mode of a file that only its owner may read."""

BUSY_SECONDS = 1.0
"""How long to wait on Windows for another program, such as a virus scanner, to close a file."""

_DELETED = "deleted-"  # begins the name of a file that Windows deletes when it is closed


# --- opening, reading and writing ---------------------------------------------------------------


def open_descriptor(path: AnyPath, flags: int, mode: int = 0o666) -> int:
    """Open a binary file, as ``os.open`` does. It can be removed and replaced while it is open.

    Args:
        mode: of a new file. Windows only distinguishes ``PRIVATE`` from all others.
    """
    if sys.platform == "win32":
        name = os.fspath(path)
        return _when_free(lambda: win32.open_shared(name, flags, is_private=mode == PRIVATE))
    return os.open(path, flags, mode)


def open_file(path: AnyPath, mode: str = "r") -> FileIO:
    """Open a binary file without a buffer. It can be removed and replaced while it is open."""
    return FileIO(os.fspath(path), mode, opener=open_descriptor)


def read_file(path: AnyPath) -> bytes:
    """Return the content of a file that another process may replace at any moment."""
    with open_file(path) as file:
        return file.readall()


def read_at(descriptor: int, size: int, offset: int) -> bytes:
    """Read up to ``size`` bytes from ``offset``. May move the file's own offset."""
    if sys.platform == "win32":
        with _at_offset(descriptor, offset):
            return os.read(descriptor, size)
    return os.pread(descriptor, size, offset)


def read_into(descriptor: int, buffer: memoryview, offset: int) -> int:
    """As ``read_at``, but into a buffer. Returns the number of bytes read."""
    if sys.platform == "win32":
        with _at_offset(descriptor, offset), FileIO(descriptor, closefd=False) as file:
            return file.readinto(buffer) or 0
    return os.preadv(descriptor, [buffer], offset)


def write_at(descriptor: int, data: memoryview, offset: int) -> int:
    """Write bytes at ``offset``, and return how many. May move the file's own offset."""
    if sys.platform == "win32":
        with _at_offset(descriptor, offset):
            return os.write(descriptor, data)
    return os.pwrite(descriptor, data, offset)


def peek_at(descriptor: int, size: int, offset: int) -> bytes:
    """As ``read_at``, but never moves the file's offset, at which a child process may write."""
    if sys.platform == "win32":
        with FileIO(win32.reopen_for_reading(descriptor)) as file:
            return read_at(file.fileno(), size, offset)
    return os.pread(descriptor, size, offset)


# --- surviving a power cut ----------------------------------------------------------------------


def sync_file(descriptor: int, *, with_times: bool = True) -> None:
    """Make the content of a file survive a power cut; without ``with_times``, perhaps faster."""
    if sys.platform == "darwin":  # its fsync leaves the data in the drive's cache
        with suppress(OSError):  # not all file systems support this
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
    (os.fsync if with_times else getattr(os, "fdatasync", os.fsync))(descriptor)


def sync_directory(path: AnyPath) -> None:
    """Make new and renamed files in a directory survive a power cut.

    Does nothing on Windows, where NTFS keeps a journal of names.
    """
    if sys.platform != "win32":
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


# --- renaming and removing ----------------------------------------------------------------------


def replace(source: AnyPath, target: AnyPath) -> None:
    """Rename a file in one step. Readers of an older ``target`` keep its content.

    On Windows it takes two steps if ``target`` stays open or mapped for ``BUSY_SECONDS``.
    """
    if sys.platform == "win32":
        try:
            _when_free(lambda: os.replace(source, target))
        except PermissionError:
            if not os.path.isfile(target):
                raise
            old = _move_aside(Path(target), Path(target).parent)
            try:
                os.rename(source, target)
            except OSError:
                os.rename(old, target)
                raise
            win32.delete_when_closed(str(old))
    else:
        os.replace(source, target)


def remove(path: AnyPath) -> None:
    """Delete a file if it exists. It stays readable where it is open or mapped."""
    with suppress(FileNotFoundError):
        if sys.platform == "win32":
            _remove_in_use(Path(path), Path(path).parent)
        else:
            os.unlink(path)


@contextmanager
def temporary_directory(prefix: str) -> Iterator[Path]:
    """Create a directory, and remove it after the block, even if files in it are still mapped."""
    if sys.platform == "win32":
        directory = Path(tempfile.mkdtemp(prefix=prefix))
        try:
            yield directory
        finally:
            for path in list(directory.rglob("*")):
                with suppress(OSError):
                    if path.is_file():
                        _remove_in_use(path, directory.parent)
            shutil.rmtree(directory, ignore_errors=True)
    else:
        with tempfile.TemporaryDirectory(prefix=prefix) as name:
            yield Path(name)


# --- locks and rights ---------------------------------------------------------------------------


def try_lock(descriptor: int, *, is_shared: bool = False) -> bool:
    """Lock a file until it is closed or the process ends; False if it is locked already.

    Args:
        is_shared: allow other shared locks. On Windows, every lock is exclusive.

    Raises:
        OSError: the drive has no locks.
    """
    if sys.platform == "win32":
        try:
            with _at_offset(descriptor, 1 << 30):  # beyond the content, which must stay readable
                msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        except PermissionError:
            return False
        finally:
            os.lseek(descriptor, 0, os.SEEK_SET)
    else:
        try:
            fcntl.flock(descriptor, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
    return True


def command_to_make_private(path: Path) -> str | None:
    """Return the command that keeps other users from reading a file; None if they cannot."""
    if sys.platform == "win32":
        if not win32.other_users_with_access(str(path)):
            return None
        return f'icacls "{path}" /reset; icacls "{path}" /inheritance:r /grant *{win32.user_id()}:F'
    return f"chmod 600 {shlex.quote(str(path))}" if path.stat().st_mode & 0o077 else None


if sys.platform == "win32":

    @contextmanager
    def _at_offset(descriptor: int, offset: int) -> Iterator[None]:
        with _offset_locks[descriptor % len(_offset_locks)]:
            os.lseek(descriptor, offset, os.SEEK_SET)
            yield

    def _when_free(action: Callable[[], T]) -> T:
        """Repeat an action while Windows refuses it, for at most ``BUSY_SECONDS``."""
        deadline, pause = time.monotonic() + BUSY_SECONDS, 0.001
        while time.monotonic() < deadline:
            with suppress(PermissionError):
                return action()
            time.sleep(pause)
            pause = min(2 * pause, 0.05)
        return action()

    def _move_aside(path: Path, directory: Path) -> Path:
        aside = directory / f"{_DELETED}{secrets.token_hex(8)}.tmp"
        _when_free(lambda: os.rename(path, aside))
        return aside

    def _remove_in_use(path: Path, directory: Path) -> None:
        """Free a file's name at once. The file waits in ``directory`` while it is in use."""
        if path.name.startswith(_DELETED):
            with suppress(PermissionError):  # it is waiting already
                win32.delete_when_closed(str(path))
        else:
            win32.delete_when_closed(str(_move_aside(path, directory)))

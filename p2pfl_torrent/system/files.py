"""Files that behave on Windows as on Linux and macOS. All functions raise OSError if they fail.

Windows does not delete or replace a file that is open or mapped. It does rename such a file if it
was opened by ``open_descriptor``. So ``remove`` and ``replace`` move it out of the way, to a name
that ends in ``.tmp``, and Windows deletes it when its last user closes it.
"""

import atexit
import ctypes
import errno
import os
import secrets
import shlex
import shutil
import stat
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from io import FileIO
from pathlib import Path

if sys.platform == "win32":
    import msvcrt

    from p2pfl_torrent.system import win32

    # Windows has no pread and pwrite, so threads that share a file must take turns with its offset.
    _offset_locks = [threading.Lock() for _ in range(16)]
else:
    import fcntl

AnyPath = str | os.PathLike[str]

PRIVATE = 0o600
"""The mode of a file that only its owner may read."""

BUSY_SECONDS = 1.0
"""How long to wait on Windows for another program, such as a virus scanner, to close a file."""

MAX_WRITE = 1 << 30
"""Bytes in one write: macOS refuses 2 GiB or more."""

SLOW_TO_FREE = 8 << 20
"""Bytes of a file from which deleting or shortening it may hold up a thread noticeably."""

MAX_FREEING = 64
"""Files whose space is freed in the background at a time. Each takes a thread and a descriptor."""

_FREEING = "p2pfl-torrent freeing"  # the name of those threads
_USUAL_TEMPORARY, _LARGE_TEMPORARY = "/tmp", "/var/tmp"
MAX_READ_BYTES = 256 << 20  # far more than any file that is read whole; weights are mapped
_OTHERS = stat.S_IRWXG | stat.S_IRWXO  # the rights of all users but the owner
_SYNC_FILE_RANGE_WRITE = 2
_MOUNTS = Path("/proc/self/mounts")
_DELETED = "deleted-"  # begins the name of a file that Windows deletes when it is closed


# --- opening, reading and writing ---------------------------------------------------------------


def open_descriptor(path: AnyPath, flags: int, mode: int = PRIVATE) -> int:
    """Open a binary file, as ``os.open`` does. It can be removed and replaced while it is open.

    Args:
        mode: of a new file. Windows only distinguishes ``PRIVATE`` from all others.
    """
    if sys.platform == "win32":
        name = os.fspath(path)
        is_private = mode == PRIVATE and bool(flags & os.O_CREAT)
        return _when_free(lambda: win32.open_shared(name, flags, is_private=is_private))
    return os.open(path, flags, mode)


def open_file(path: AnyPath, mode: str = "r") -> FileIO:
    """Open a binary file without a buffer. It can be removed and replaced while it is open.

    Only its owner can read a new file.
    """
    return FileIO(os.fspath(path), mode, opener=open_descriptor)


def read_file(path: AnyPath) -> bytes:
    """Return the content of a file that another process may replace at any moment.

    A file of more than ``MAX_READ_BYTES`` counts as unreadable, so that it cannot fill the memory.
    So does a device, which may have no end.
    """
    with open_file(path) as file:
        status = os.fstat(file.fileno())
        if status.st_size > MAX_READ_BYTES or not stat.S_ISREG(status.st_mode):
            raise OSError(errno.EFBIG, os.strerror(errno.EFBIG), os.fspath(path))
        return file.readall()


def write_private_file(path: AnyPath, data: bytes, *, overwrite: bool = False) -> None:
    """Write a file that only its owner can read, from its first byte on. A failure leaves no file.

    Args:
        overwrite: replace an existing file, instead of raising FileExistsError.
    """
    if overwrite:
        remove(path)  # other users may have the earlier file open
    descriptor = open_descriptor(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            sync_file(descriptor)
    except BaseException:
        remove(path)
        raise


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
    data = data[:MAX_WRITE]
    if sys.platform == "win32":
        with _at_offset(descriptor, offset):
            return os.write(descriptor, data)
    return os.pwrite(descriptor, data, offset)


def resize(descriptor: int, size: int) -> None:
    """Shorten a file, or extend it without writing the zeros. May move the file's own offset."""
    if sys.platform == "win32" and size > os.fstat(descriptor).st_size:
        win32.make_sparse(descriptor)
        write_at(descriptor, memoryview(b"\0"), size - 1)
    else:
        os.ftruncate(descriptor, size)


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


def begin_sync(descriptor: int) -> None:
    """Let Linux begin to write a file to the disk, so that ``sync_file`` has less to wait for.

    This promises nothing and raises nothing: ``sync_file`` reports any failed write.
    """
    if sys.platform == "linux":
        with suppress(AttributeError, OSError):  # a C library without the function
            whole_file = ctypes.c_int64(0), ctypes.c_int64(0)
            ctypes.CDLL(None).sync_file_range(descriptor, *whole_file, _SYNC_FILE_RANGE_WRITE)


def sync_directory(path: AnyPath) -> None:
    """Make new and renamed files in a directory survive a power cut.

    Does nothing on Windows, where NTFS keeps a journal of names.
    """
    if sys.platform != "win32":
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # some shared folders cannot
                raise
        finally:
            os.close(descriptor)


def make_directory(path: Path) -> None:
    """Create a directory and its parents, unless they exist, so that they survive a power cut."""
    if not path.is_dir():
        make_directory(path.parent)
        path.mkdir(exist_ok=True)
        sync_directory(path.parent)


def make_private_directory(path: Path) -> None:
    """Create a directory that only its owner can enter, or close an existing one to other users.

    A directory that serves other purposes too keeps its mode: a sticky one such as ``/tmp``, the
    working directory, and those above it. So does one whose mode this user cannot change.
    """
    path.mkdir(0o700, parents=True, exist_ok=True)
    with suppress(OSError):  # it belongs to another user, or its drive has no modes
        mode = stat.S_IMODE(path.stat().st_mode)
        if mode & _OTHERS and not mode & stat.S_ISVTX and not _contains_working_directory(path):
            path.chmod(mode & ~_OTHERS)


def _contains_working_directory(path: Path) -> bool:
    return Path.cwd().is_relative_to(path.resolve())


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


def rename_unless_taken(source: AnyPath, target: AnyPath) -> None:
    """Give a file another name, or delete it if that name exists.

    On a drive without hard links, such as exFAT, the check and the renaming are two steps.
    """
    try:
        os.link(source, target)
    except OSError:
        if not os.path.lexists(target):
            replace(source, target)
    remove(source)


def remove(path: AnyPath) -> None:
    """Delete a file if it exists. It stays readable where it is open or mapped."""
    with suppress(FileNotFoundError):
        if sys.platform == "win32":
            _remove_in_use(Path(path), Path(path).parent)
        else:
            os.unlink(path)


def remove_without_waiting(path: AnyPath) -> None:
    """As ``remove``, but a thread waits while the system frees the space of a large file.

    That takes seconds for each GB on some disks. The name is gone when this returns.
    """
    held = None
    with suppress(OSError):
        is_slow = sys.platform != "win32" and os.stat(path).st_size >= SLOW_TO_FREE
        if is_slow and len(_freeing_threads()) < MAX_FREEING:
            held = open_file(path)  # the space is freed when the file is closed
    try:
        remove(path)
    finally:
        if held is not None:
            try:
                threading.Thread(target=held.close, name=_FREEING).start()
            except RuntimeError:  # no further thread is allowed, or Python is exiting
                held.close()


def wait_for_room(directory: AnyPath, size: int) -> None:
    """Wait for the space of files that were removed without waiting, until a size is free."""
    for thread in _freeing_threads():
        with suppress(OSError):
            if shutil.disk_usage(directory).free >= size:
                return
        thread.join()


def _freeing_threads() -> list[threading.Thread]:
    return [each for each in threading.enumerate() if each.name == _FREEING and each.is_alive()]


def temporary_root() -> str:
    """Return the directory for large temporary files: on a disk, unless the user has chosen one."""
    usual = tempfile.gettempdir()
    if usual != _USUAL_TEMPORARY or os.environ.get("TMPDIR") or not _is_in_memory(usual):
        return usual
    is_usable = os.access(_LARGE_TEMPORARY, os.W_OK | os.X_OK)
    return _LARGE_TEMPORARY if is_usable and not _is_in_memory(_LARGE_TEMPORARY) else usual


def _is_in_memory(directory: str) -> bool:
    """Whether Linux has mounted a file system in memory at a directory."""
    try:
        mounts = [line.split() for line in _MOUNTS.read_bytes().splitlines()]
    except OSError:
        return False
    kinds = {fields[1]: fields[2] for fields in mounts if len(fields) > 2}
    return kinds.get(os.fsencode(directory)) in (b"tmpfs", b"ramfs")


def make_temporary_directory(prefix: str) -> Path:
    """Create a directory for large files, which only its owner can enter."""
    root = None if sys.platform == "win32" else temporary_root()
    return Path(tempfile.mkdtemp(prefix=prefix, dir=root))


def remove_directory(directory: Path) -> None:
    """Remove a directory as far as possible, even if files in it are still mapped."""
    if sys.platform == "win32":
        for folder, _, names in os.walk(directory):
            for name in names:
                with suppress(OSError):
                    _remove_in_use(Path(folder, name), directory.parent)
    # NFS keeps a mapped file under a hidden name, and deletes it when the process ends.
    shutil.rmtree(directory, ignore_errors=True)


@contextmanager
def temporary_directory(prefix: str) -> Iterator[Path]:
    """Create a directory, and remove it after the block."""
    directory = make_temporary_directory(prefix)
    _temporary_owners[directory] = os.getpid()
    try:
        yield directory
    finally:
        _remove_temporary(directory)


_temporary_owners: dict[Path, int] = {}  # the process that has made each temporary directory


def _remove_temporary(directory: Path) -> None:
    # A forked child must leave its parent's directory alone.
    if _temporary_owners.pop(directory, None) == os.getpid():
        remove_directory(directory)


@atexit.register  # on import, so that it runs after a program's handler that closes its peer
def _remove_all_temporary() -> None:
    """Remove the directories of threads that are still in their blocks."""
    for directory in list(_temporary_owners):
        _remove_temporary(directory)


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


def lock_directory(path: AnyPath) -> int | None:
    """Take a shared lock on a directory, if possible. Returns any descriptor to close."""
    descriptor = None
    if sys.platform != "win32":
        with suppress(OSError):  # some drives cannot lock directories
            descriptor = os.open(path, os.O_RDONLY)
            try_lock(descriptor, is_shared=True)
    return descriptor


def command_to_make_private(path: Path) -> str | None:
    """Return the command that keeps other users from reading a file.

    Returns None if they cannot read it, or if its drive has no rights for single files.
    """
    if sys.platform == "win32":
        if not win32.other_users_with_access(str(path)):
            return None
        return f'icacls "{path}" /reset; icacls "{path}" /inheritance:r /grant *{win32.user_id()}:F'
    if not path.stat().st_mode & _OTHERS or _ignores_modes(path.resolve().parent):
        return None
    return f"chmod 600 {shlex.quote(str(path))}"


def is_as_protected(descriptor: int, reference: AnyPath) -> bool:
    """Whether only this user, root and those who can change the reference can change a file."""
    if sys.platform == "win32":  # where files inherit the rights of their directories
        return True
    file, other = os.fstat(descriptor), os.stat(reference)
    writers = file.st_mode & ~other.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    return file.st_uid in (0, os.geteuid(), other.st_uid) and not writers


def _ignores_modes(directory: Path) -> bool:
    """Whether even a new private file looks public, as on exFAT and WSL's Windows drives."""
    with suppress(OSError), tempfile.NamedTemporaryFile(dir=directory) as probe:
        with suppress(OSError):
            os.chmod(probe.name, PRIVATE)
        return bool(Path(probe.name).stat().st_mode & _OTHERS)
    return False


def revoke_volume_group(path: Path) -> bool:
    """Make a file private again if it has the rights that Kubernetes' ``fsGroup`` gives a volume.

    Returns whether it had them: the directory's group may read and write, and is inherited.
    """
    file, directory = path.stat(), path.parent.stat()
    inherited = stat.S_ISGID | stat.S_IRWXG
    is_group_volume = directory.st_mode & inherited == inherited and file.st_gid == directory.st_gid
    if is_group_volume and stat.S_IMODE(file.st_mode) == 0o660:
        with suppress(OSError):
            path.chmod(PRIVATE)
            return True
    return False


if sys.platform == "win32":

    @contextmanager
    def _at_offset(descriptor: int, offset: int) -> Iterator[None]:
        with _offset_locks[descriptor % len(_offset_locks)]:
            os.lseek(descriptor, offset, os.SEEK_SET)
            yield

    def _when_free[T](action: Callable[[], T]) -> T:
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

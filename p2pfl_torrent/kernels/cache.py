"""Keeps the machine code, so that it is compiled once for each processor and version.

The file is beside the package's bytecode or, if that is read-only, in the user's cache directory.
It is ignored if more users can change it than this module. It begins with a hash of the rest.
"""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from importlib.metadata import version
from io import FileIO
from pathlib import Path

from blake3 import blake3

from p2pfl_torrent.kernels.machine_code import processor
from p2pfl_torrent.system.files import is_as_protected, open_descriptor, open_file, try_lock

SOURCES = ("loops/*.py", "compiler.py", "machine_code.py")  # all that determines the code
POLL_SECONDS = 0.5
HASH_BYTES = 32


def cache_paths() -> list[Path]:
    """Return where the code for this machine may be, the preferred place first."""
    package = Path(__file__).parent
    key = blake3(repr((processor(), version("numba"), version("llvmlite"))).encode())
    for pattern in SOURCES:
        for source in sorted(package.glob(pattern)):
            key.update(source.read_bytes())
    users = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))
    directories = package / "__pycache__", users / "p2pfl-torrent"
    return [each / f"kernels-{key.hexdigest(8)}.bin" for each in directories if each.is_absolute()]


def cached(paths: list[Path], make: Callable[[], bytes], patience: float) -> bytes:
    """Return the stored code, or else make it, and store it at the first path that allows that.

    Args:
        patience: seconds to wait for another process that is making it.
    """
    for path in paths:
        if code := _read(path):
            return code
    for path in paths:
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            file = FileIO(open_descriptor(path, os.O_RDWR | os.O_CREAT, 0o644), "r+")
        except OSError:
            continue
        with file:
            if not is_as_protected(file.fileno(), __file__):
                continue
            deadline = time.monotonic() + patience
            with suppress(OSError):  # the drive has no locks
                while not (try_lock(file.fileno()) or _read(path)) and time.monotonic() < deadline:
                    time.sleep(POLL_SECONDS)
            if not (code := _read(path)):
                code = make()
                with suppress(OSError):  # the disk is full; the hash reveals a partial file
                    file.write(blake3(code).digest() + code)
                    file.truncate()
            return code
    return make()


def _read(path: Path) -> bytes | None:
    try:
        with open_file(path) as file:
            content = file.readall() if is_as_protected(file.fileno(), __file__) else b""
    except OSError:
        return None
    code = content[HASH_BYTES:]
    return code if blake3(code).digest() == content[:HASH_BYTES] else None

"""Finds the versions and the files on which a run's figures depend."""

import hashlib
import os
import platform
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cache
from importlib import metadata
from itertools import islice
from pathlib import Path

from p2pfl_torrent.core.parsing.user_input import repair_text
from p2pfl_torrent.runlog.fleet_files import runs_root
from p2pfl_torrent.runlog.run_origin import CHANGING, RunOrigin
from p2pfl_torrent.version import current_version
from testnet.plans.plan import Plan
from testnet.programs import inputs
from testnet.programs.program_sources import program_source
from testnet.programs.workload import Workload

PACKAGES = ("torch", "numpy", "trio")
MAX_FILES = 50_000  # of one folder, so that a large data set delays a run by seconds at most
MAX_READ_BYTES = 64_000_000  # likewise; the files beyond them count by size and date
GENERATED = ("__pycache__", "comparison")  # folders that Python and a sweep write
HASH_DIGITS = 12


def hash_of_path(path: Path) -> str:
    """Return a hash of a file, or of the names and contents of the files in a folder."""
    digest = hashlib.sha256()
    unread = MAX_READ_BYTES
    for file in islice(_files_in(path), MAX_FILES):
        with suppress(OSError):  # a copy that needs the file will report that
            status = file.stat()
            digest.update(os.fsencode(f"{file.relative_to(path)} {status.st_size} "))
            if status.st_size <= unread:
                unread -= status.st_size
                digest.update(file.read_bytes())
            else:
                digest.update(str(status.st_mtime_ns).encode())
    return digest.hexdigest()[:HASH_DIGITS]


def directory_id(workload: Workload) -> str:
    """Return ``RunOrigin.directory``."""
    return _short_hash(os.fsencode(workload.directory))


def find_origin(
    command: str, plan: Plan, workload: Workload, hash_of: Callable[[Path], str] = hash_of_path
) -> RunOrigin:
    """Return the origin of a run that starts now."""
    paths = {path for peer in plan.peers for path in inputs.named_inputs(workload, peer.number)}
    hashes = {path: hash_of(path) for path in sorted(paths)}
    if workload.program:
        with suppress(OSError):
            hashes[Path(workload.program)] = _short_hash(program_source(workload.program))
    files = {
        repair_text(os.path.relpath(path, workload.directory or os.curdir)): digest
        for path, digest in hashes.items()
    }
    versions = {"p2pfl-torrent": current_version()}
    if plan.backend != "docker":  # an image has its own Python and packages
        versions.update(_installed_versions(plan.packages))
    return RunOrigin(repair_text(command), directory_id(workload), versions, files)


def with_changes(at_start: RunOrigin, at_end: RunOrigin) -> RunOrigin:
    """Mark the files that have changed during a run, such as a folder for its results."""
    files = {
        path: digest if at_end.files.get(path) == digest else CHANGING
        for path, digest in at_start.files.items()
    }
    return replace(at_start, files=files)


@cache
def _installed_versions(requirements: tuple[str, ...]) -> dict[str, str]:
    versions = {"Python": platform.python_version()}
    for requirement in (*PACKAGES, *requirements):
        name = re.split(r"[^\w.-]", requirement)[0]
        with suppress(metadata.PackageNotFoundError):
            versions[name] = metadata.version(name)
    return versions


def _short_hash(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:HASH_DIGITS]


def _files_in(path: Path) -> Iterator[Path]:
    """Yield the regular files at or below a path in a fixed order, without hidden ones and runs."""
    if os.path.isfile(path):
        yield path
    visited = {os.path.realpath(runs_root())}
    for parent, folders, names in os.walk(path, followlinks=True):
        if (real := os.path.realpath(parent)) in visited:
            folders.clear()
            continue
        visited.add(real)
        folders[:] = sorted(name for name in folders if name[0] != "." and name not in GENERATED)
        files = (Path(parent, name) for name in sorted(names) if name[0] != ".")
        yield from filter(os.path.isfile, files)

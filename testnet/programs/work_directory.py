"""Creates a peer's working directory, and reduces it to the program's results after the run."""

import filecmp
import json
import os
import shutil
import stat
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

from testnet.programs.layout import (
    CHANGED,
    WORK,
    Layout,
    Source,
    is_within,
    linked_name,
    plan_layout,
)

REMOVING_THREADS = 64  # on some drives, each removal waits for milliseconds
UNFINISHED, STAMPS, ORIGINS = ".new", ".json", ".origins"  # suffixes, beside the directory


@dataclass(frozen=True, slots=True)
class Origins:
    """What later steps need of a ``Layout``.

    Attributes:
        roots, incomplete: only the roots that overlays cover.
    """

    roots: dict[str, str] = field(default_factory=dict)
    incomplete: list[str] = field(default_factory=list)
    linked_folders: dict[str, str] = field(default_factory=dict)


def origins_of(work: Path) -> Origins:
    """Return what ``fill`` has recorded."""
    file = work.with_suffix(ORIGINS)
    return Origins(**json.loads(file.read_text())) if file.exists() else Origins()


def fill(work: Path, source: Source) -> None:
    """Create a working directory as ``plan_layout`` decides. A restarted peer keeps its own."""
    _remove_if_unfinished(work)
    if work.exists():
        return
    layout = plan_layout(source, work.name)
    work.with_suffix(UNFINISHED).mkdir(parents=True)
    for name in {name.partition("/")[0] for name in layout.folders}:
        work.with_name(name).mkdir(0o700, exist_ok=True)
    _create(str(work.parent), layout)
    if source.covered:
        for name in layout.folders.keys() - layout.incomplete:
            with suppress(OSError):  # an overlay can rename only folders that hide its lower layer
                os.setxattr(work.parent / name, "user.overlay.opaque", b"y")
    roots = {name: path for name, path in layout.roots.items() if source.is_covered(path)}
    origins = Origins(roots, sorted(layout.incomplete & roots.keys()), layout.linked_folders)
    work.with_suffix(ORIGINS).write_text(json.dumps(asdict(origins)))
    stamps = {name: _stamp(entry) for name, entry in _entries(work)}
    work.with_suffix(STAMPS).write_text(json.dumps(stamps))
    work.with_suffix(UNFINISHED).rmdir()


def _create(folder: str, layout: Layout) -> None:
    for name in layout.folders:
        os.makedirs(f"{folder}/{name}", exist_ok=True)
    for name, original in layout.copies.items():
        with suppress(FileNotFoundError):  # another program has just deleted it
            shutil.copy2(original, f"{folder}/{name}")
    for name, original in layout.links.items():
        with suppress(FileExistsError):  # another link has led into this folder
            os.symlink(original, f"{folder}/{name}")
    for name, other in layout.aliases.items():
        target = f"{folder}/{other}"
        roots = [[root for root in layout.roots if is_within(each, root)] for each in (name, other)]
        if roots[0] and roots[0] == roots[1]:  # each root may also be mounted elsewhere
            target = os.path.relpath(target, os.path.dirname(f"{folder}/{name}"))
        os.symlink(target, f"{folder}/{name}")
    for name, original in layout.folders.items():  # programs look for their newest checkpoint
        with suppress(FileNotFoundError):
            status = os.stat(original)
            os.utime(f"{folder}/{name}", ns=(status.st_atime_ns, status.st_mtime_ns))


def keep_only_results(work: Path) -> None:
    """Remove what the program has not changed, and put the rest under its relative path."""
    _remove_if_unfinished(work)
    if work.is_symlink() or not (record := work.with_suffix(STAMPS)).exists():
        return
    created = json.loads(record.read_text() or "{}")
    origins = origins_of(work)
    _remove([entry for name, entry in _entries(work) if created.get(name) == _stamp(entry)])
    folder = work.parent.resolve()
    for name, original in {**origins.roots, CHANGED: "/"}.items():
        if _is_own(folder, name):
            remove_unchanged(folder / name, original)
    _gather(folder, origins.linked_folders)
    for name, original in origins.roots.items():
        _leave_link(folder, CHANGED + original, name)
    with suppress(OSError):
        work.with_name(linked_name(work.name)).rmdir()
    work.with_suffix(ORIGINS).unlink(missing_ok=True)
    record.unlink()


def _remove(entries: list[os.DirEntry[str]]) -> None:
    """Remove files and links, and then the folders that have no results."""

    def unlink(part: int) -> None:
        for entry in files[part * share : (part + 1) * share]:
            with suppress(OSError):
                os.unlink(entry)

    files = [entry for entry in entries if not entry.is_dir(follow_symlinks=False)]
    share = len(files) // REMOVING_THREADS + 1
    with ThreadPoolExecutor(REMOVING_THREADS) as pool:
        list(pool.map(unlink, range(REMOVING_THREADS)))
    for entry in entries:
        if entry.is_dir(follow_symlinks=False):
            with suppress(OSError):
                os.rmdir(entry)


def remove_unchanged(changes: Path, original: str) -> None:
    """Remove an overlay's marks of deletions, and its copies of files that were only opened."""
    for name, entry in _walk(str(changes)):
        with suppress(OSError):  # there is no original, or a folder has results
            if entry.is_dir(follow_symlinks=False):
                if os.path.isdir(f"{original}/{name}"):
                    os.rmdir(entry)
            elif _is_leftover(entry, f"{original}/{name}"):
                os.unlink(entry)


def _is_leftover(entry: os.DirEntry[str], original: str) -> bool:
    status = entry.stat(follow_symlinks=False)
    return stat.S_ISCHR(status.st_mode) or (
        status.st_mtime_ns == os.lstat(original).st_mtime_ns
        and filecmp.cmp(entry.path, original, shallow=False)
    )


def _gather(folder: Path, linked_folders: Mapping[str, str]) -> None:
    """Move the results in linked folders to where the links were, the innermost first."""
    for name, other in reversed(list(linked_folders.items())):
        can_move = _is_own(folder, name) and _is_own(folder, other) and not is_within(name, other)
        if can_move and (folder / other).is_dir() and not (folder / name).exists():
            with suppress(OSError):
                os.renames(folder / other, folder / name)
                if is_within(other, CHANGED):
                    _leave_link(folder, other, name)


def _leave_link(folder: Path, name: str, results: str) -> None:
    """Make results appear under a second name, if there are any and the name is free."""
    link = folder / name
    with suppress(OSError):
        if _is_own(folder, name) and os.listdir(folder / results):
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(os.path.relpath(folder / results, link.parent))


def _is_own(folder: Path, name: str) -> bool:
    """Whether a name stays in a peer's folder, whatever links the program has made."""
    return os.path.realpath(folder / name) == f"{folder}/{name}"


def _remove_if_unfinished(work: Path) -> None:
    if work.with_suffix(UNFINISHED).exists():
        for path in (*_trees(work), work.with_suffix(UNFINISHED)):
            shutil.rmtree(path, ignore_errors=True)
        for suffix in (STAMPS, ORIGINS):
            work.with_suffix(suffix).unlink(missing_ok=True)


def _trees(work: Path) -> list[Path]:
    """Return the folders into which ``fill`` writes."""
    trees = [work, work.with_name(linked_name(work.name))]
    return [*trees, work.with_name(CHANGED)] if work.name == WORK else trees


def _entries(work: Path) -> Iterator[tuple[str, os.DirEntry[str]]]:
    for tree in _trees(work):
        yield from _walk(str(tree), "" if tree == work else f"../{tree.name}/")


def _walk(folder: str, prefix: str = "") -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Yield all entries with their relative paths, each folder after its contents."""
    try:
        entries = [] if os.path.islink(folder) else list(os.scandir(folder))
    except OSError:
        return
    for entry in entries:
        if entry.is_dir(follow_symlinks=False):
            yield from _walk(entry.path, f"{prefix}{entry.name}/")
        yield prefix + entry.name, entry


def _stamp(entry: os.DirEntry[str]) -> list[int]:
    """Return a file's size and time of change; [] for a folder."""
    status = entry.stat(follow_symlinks=False)
    return [] if stat.S_ISDIR(status.st_mode) else [status.st_size, status.st_mtime_ns]

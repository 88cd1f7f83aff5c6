"""Runs a peer with a private, copy-on-write view of the user's folders.

    python -m testnet.programs.overlays FOLDER [BACKEND MODULE ARGUMENTS]

``FILE`` in the folder is the peer's ``Source``. Without a module, this only tries the overlays, and
prints the failures. Nothing here may import numpy: a process with threads gets no user namespace.
"""

import json
import os
import shutil
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict
from itertools import islice
from pathlib import Path

from testnet.network.command import printed_object, run_command
from testnet.network.namespaces import is_restricted_by_apparmor
from testnet.processes.forkserver import drop_privileges
from testnet.programs import mounts, work_directory
from testnet.programs.layout import CHANGED, DATA, MAX_ENTRIES, WORK, Source
from testnet.testnet_errors import BackendError

MODULE = "testnet.programs.overlays"
FILE = "overlays.json"
WORK_VARIABLE = "P2PFL_TESTNET_WORK"  # tells the module where the working directory is mounted
SCRATCH = "overlay-scratch"
ABOVE = "above"
"""In a peer's folder, until the end: what it has written through ``..``, by absolute paths."""


def find_failures(
    folder: Path, originals: Sequence[str], run_in_node: Callable[[list[str]], str] | None = None
) -> dict[str, str]:
    """Try overlays for a peer, and return the folders that cannot have one, with the reasons.

    Args:
        run_in_node: runs a command on the peer's machine, if that may not be this one.
    """
    request(folder, Source("", covered=originals))
    try:
        if run_in_node is not None:
            return printed_object(run_in_node(["python", "-m", MODULE, str(folder)]))
        return printed_object(run_command([sys.executable, "-m", MODULE, str(folder)]))
    except BackendError:
        who = (
            "AppArmor does not let this user"
            if is_restricted_by_apparmor()
            else "this user may not"
        )
        return dict.fromkeys(originals, f"{who} create mount namespaces")
    finally:
        tidy(folder)


def request(folder: Path, source: Source) -> None:
    """Have ``source.covered`` covered at each start of a peer."""
    if source.covered:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / FILE).write_text(json.dumps(asdict(source)))


def has_changes(folder: Path) -> bool:
    """Return whether a peer has written to covered files outside of its working directory."""
    return any(files for _, _, files in os.walk(folder / CHANGED))


def tidy(folder: Path) -> None:
    """Remove all that a peer's overlays have left, except the files that it has changed."""
    if not (folder / FILE).exists():
        return
    _remove_scratch(folder)
    if (folder / ABOVE).exists():
        _keep_changes_above(folder)
    for name in (CHANGED, ABOVE):
        for parent, _, _ in os.walk(folder / name, topdown=False):
            with suppress(OSError):  # it is not empty
                os.rmdir(parent)
    (folder / FILE).unlink()


def _keep_changes_above(folder: Path) -> None:
    """Move them to the other changes. A result at ``../NAME`` also appears beside ``WORK``."""
    work_directory.remove_unchanged(folder / ABOVE, "/")
    parent = Path(_read_source(folder).directory).parent
    siblings = [path.name for path in _under(folder / ABOVE, parent).glob("*")]
    _merge(folder / ABOVE, folder / CHANGED)
    for name in siblings:
        with suppress(FileExistsError):
            (folder / name).symlink_to(_under(Path(CHANGED), parent / name))


def _merge(source: Path, target: Path) -> None:
    if not os.path.lexists(target):
        source.rename(target)
    elif all(path.is_dir() and not path.is_symlink() for path in (source, target)):
        for path in list(source.iterdir()):
            _merge(path, target / path.name)


def _read_source(folder: Path) -> Source:
    return Source(**json.loads((folder / FILE).read_text()))


def _under(folder: Path, absolute: Path) -> Path:
    return folder / absolute.relative_to("/")


def _remove_scratch(folder: Path) -> None:
    for pattern in ("*/work", "*/work/incompat", "*/work/incompat/volatile"):
        for path in (folder / SCRATCH).glob(pattern):
            path.chmod(0o700)  # the kernel creates them without permissions
    shutil.rmtree(folder / SCRATCH, ignore_errors=True)


class _View:
    """The mounts of the peer that has this folder."""

    def __init__(self, folder: Path) -> None:
        _remove_scratch(folder)
        self._folder = folder
        self._own = mounts.pinned(folder)
        self._source = _read_source(folder)
        points = mounts.mount_points()
        self._drives = [point for point in points if not point.is_relative_to(folder.parent)]
        self._count = 0

    def mount(self) -> Path:
        """Mount everything, and return the program's working directory."""
        work = self._folder / WORK
        work_directory.fill(work, self._source)
        origins = work_directory.origins_of(work)
        changes = {name: mounts.pinned(self._own / name) for name in origins.incomplete}
        for name in origins.incomplete:
            self._overlay(Path(origins.roots[name]), changes[name], self._own / name)
        for original, reason in self.cover_originals().items():
            sys.exit(f"{original} can no longer be protected ({reason}): start the fleet again.")
        self._replace_originals(origins.roots)
        mounts.hide(self._folder.parent)  # the other peers
        self._folder.mkdir()
        mounts.bind(self._own, self._folder)
        return self._surround(work)

    def cover_originals(self) -> dict[str, str]:
        """Cover the requested folders, and return the failures."""
        failures = {}
        for original in map(Path, self._source.covered):
            if drive := self._drive_in(original):
                failures[str(original)] = f"an overlay would hide the drive at {drive}"
                continue
            try:
                self._overlay(original, _under(self._own / CHANGED, original), original)
            except OSError as error:
                failures[str(original)] = f"no overlay can be mounted: {error.strerror}"
        return failures

    def _replace_originals(self, roots: dict[str, str]) -> None:
        """Let absolute paths, such as ``__file__``, lead to the same files as relative ones."""
        source = self._source
        runs = mounts.pinned(Path(source.runs))
        hides_data = source.has_own_data and os.path.lexists(Path(source.directory, DATA))
        for name in sorted(roots, key=roots.__getitem__):
            if name == WORK and hides_data:
                continue  # links and absolute paths must still find the user's `data`
            if (self._own / name).is_dir():  # an earlier start may have deleted it
                mounts.bind(self._own / name, Path(roots[name]))
        mounts.bind(runs, Path(source.runs))

    def _surround(self, work: Path) -> Path:
        """Return a path to the working directory from which ``..`` leads to the user's files.

        Links up there are not followed, since no overlay may cover their targets.
        """
        directory = Path(self._source.directory)
        changes = self._own / ABOVE
        view = self._folder / CHANGED  # so paths that the program prints stay valid after the run
        for top in reversed(directory.parents[:-1]):
            if self._drive_in(top):
                continue
            try:
                _make_writable(directory.parent, changes)
                _under(view, top).mkdir(parents=True, exist_ok=True)
                self._overlay(top, _under(changes, top), _under(view, top), mounts.MS_NOSYMFOLLOW)
            except OSError:
                continue
            for path in (*map(Path, self._source.covered), self._folder.parent):
                if path.is_relative_to(top):
                    mounts.bind(path, _under(view, path))
            mounts.bind(work, _under(view, directory))
            return _under(view, directory)
        return work

    def _drive_in(self, folder: Path) -> Path | None:
        return next((point for point in self._drives if folder in point.parents), None)

    def _overlay(self, original: Path, changes: Path, target: Path, flags: int = 0) -> None:
        self._count += 1
        mounts.overlay(original, changes, self._own / SCRATCH / str(self._count), target, flags)


def _make_writable(folder: Path, changes: Path) -> None:
    """Give the peer its own version of each subfolder, whoever owns the original."""
    for path in islice(folder.iterdir(), MAX_ENTRIES):
        if os.path.isdir(path) and not path.is_symlink():
            with suppress(FileExistsError):  # an earlier start has deleted it
                _under(changes, path).mkdir(parents=True)


def enter(folder: str) -> None:
    """Mount a peer's overlays for this process, which must have a single thread."""
    mounts.enter_namespace()
    os.environ[WORK_VARIABLE] = str(_View(Path(folder).resolve()).mount())


def main(folder: str, backend: str = "", *command: str) -> None:
    """Mount the overlays, and run the module. It never runs without one that was requested."""
    if not command:
        mounts.enter_namespace()
        print(json.dumps(_View(Path(folder).resolve()).cover_originals()))
        return
    enter(folder)
    if backend == "netns":
        drop_privileges()
    os.execv(sys.executable, [sys.executable, "-m", *command])


if __name__ == "__main__":
    main(*sys.argv[1:])

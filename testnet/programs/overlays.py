"""Runs a peer with a private, copy-on-write view of the user's folders.

    python -m testnet.programs.overlays FOLDER [BACKEND MODULE ARGUMENTS]

``FILE`` in the peer's folder lists the folders to cover. Without a module, this only tries it, and
prints the failures. Nothing here may import numpy: a process with threads gets no user namespace.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from testnet.network.command import run_command
from testnet.processes.forkserver import call_libc, drop_privileges
from testnet.testnet_errors import BackendError

MODULE = "testnet.programs.overlays"
FILE = "overlays.json"
CHANGED = "changed"
"""In a peer's folder: what the peer has written to covered folders, under their absolute paths."""

SCRATCH = "overlay-scratch"
CLONE_NEWNS, CLONE_NEWUSER = 0x20000, 0x10000000
MS_BIND, MS_REC, MS_SLAVE = 0x1000, 0x4000, 0x80000


def find_failures(folder: Path, originals: Sequence[str]) -> dict[str, str]:
    """Try overlays for a peer, and return the folders that cannot have one, with the reasons."""
    request(folder, originals)
    try:
        return dict(json.loads(run_command([sys.executable, "-m", MODULE, str(folder)])))
    except BackendError:
        return dict.fromkeys(originals, "this user may not create mount namespaces")
    finally:
        tidy(folder)


def request(folder: Path, originals: Sequence[str]) -> None:
    """Have these folders covered at each start of a peer."""
    if originals:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / FILE).write_text(json.dumps(originals))


def tidy(folder: Path) -> None:
    """Remove all that a peer's overlays have left, except the files that it has changed."""
    if not (folder / FILE).exists():
        return
    _remove_scratch(folder)
    for parent, _, _ in os.walk(folder / CHANGED, topdown=False):
        with suppress(OSError):  # it is not empty
            os.rmdir(parent)
    (folder / FILE).unlink()


def _remove_scratch(folder: Path) -> None:
    for pattern in ("*/work", "*/work/incompat", "*/work/incompat/volatile"):
        for path in (folder / SCRATCH).glob(pattern):
            path.chmod(0o700)  # the kernel creates them without permissions
    shutil.rmtree(folder / SCRATCH, ignore_errors=True)


def _enter_mount_namespace() -> None:
    user, group = os.geteuid(), os.getegid()
    try:
        call_libc("unshare", CLONE_NEWNS)
    except PermissionError:
        call_libc("unshare", CLONE_NEWNS | CLONE_NEWUSER)
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{user} {user} 1")
        Path("/proc/self/gid_map").write_text(f"{group} {group} 1")
    _mount("none", Path("/"), flags=MS_REC | MS_SLAVE)


def _cover_all(folder: Path) -> dict[str, str]:
    """Cover the requested folders, and hide the other peers. Returns the failures."""
    _remove_scratch(folder)
    own, failures = _pinned(folder), {}
    drives = [point for point in _mount_points() if not point.is_relative_to(folder.parent)]
    for number, original in enumerate(map(Path, json.loads((own / FILE).read_text()))):
        if hidden := [point for point in drives if original in point.parents]:
            failures[str(original)] = f"an overlay would hide the drive at {hidden[0]}"
            continue
        try:
            _cover(original, own / CHANGED / original.relative_to("/"), own / SCRATCH / str(number))
        except OSError as error:
            failures[str(original)] = f"no overlay can be mounted: {error.strerror}"
    _mount("none", folder.parent, "tmpfs")
    folder.mkdir()
    _mount(str(own), folder, flags=MS_BIND | MS_REC)
    return failures


def _cover(original: Path, changes: Path, scratch: Path) -> None:
    for path in (changes, scratch):
        path.mkdir(0o700, parents=True, exist_ok=True)
    layers = "lowerdir={},upperdir={},workdir={}".format(
        *map(_pinned, (original, changes, scratch))
    )
    # Without `volatile`, the peer's exit would wait until the whole drive is synchronized.
    _mount("overlay", original, "overlay", options=f"{layers},userxattr,volatile")


def _pinned(folder: Path) -> Path:
    """Return a path to a folder that needs no quoting, and that later mounts do not affect."""
    return Path(f"/proc/self/fd/{os.open(folder, os.O_PATH)}")


def _mount_points() -> list[Path]:
    escaped = (line.split()[1] for line in Path("/proc/self/mounts").read_bytes().splitlines())
    points = (
        re.sub(rb"\\(\d{3})", lambda code: bytes([int(code[1], 8)]), each) for each in escaped
    )
    return [Path(os.fsdecode(point)) for point in points]


def _mount(source: str, target: Path, kind: str = "", flags: int = 0, options: str = "") -> None:
    call_libc("mount", source.encode(), bytes(target), kind.encode(), flags, options.encode())


def main(folder: str, backend: str = "", *command: str) -> None:
    """Mount the overlays, and run the module. It never runs without one that was requested."""
    _enter_mount_namespace()
    failures = _cover_all(Path(folder).resolve())
    if not command:
        print(json.dumps(failures))
        return
    for original, reason in failures.items():
        sys.exit(f"{original} can no longer be protected ({reason}): start the fleet again.")
    if backend == "netns":
        drop_privileges()
    os.execv(sys.executable, [sys.executable, "-m", *command])


if __name__ == "__main__":
    main(*sys.argv[1:])

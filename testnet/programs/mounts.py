"""Mounts folders in a namespace that only this process and its children see."""

import os
import re
from pathlib import Path

from testnet.processes.forkserver import call_libc

CLONE_NEWNS, CLONE_NEWUSER = 0x20000, 0x10000000
MS_NOSYMFOLLOW, MS_BIND, MS_REC, MS_SLAVE = 0x100, 0x1000, 0x4000, 0x80000


def enter_namespace() -> None:
    """Give this process mounts of its own, through a user namespace unless it is root."""
    user, group = os.geteuid(), os.getegid()
    try:
        call_libc("unshare", CLONE_NEWNS)
    except PermissionError:
        call_libc("unshare", CLONE_NEWNS | CLONE_NEWUSER)
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{user} {user} 1")
        Path("/proc/self/gid_map").write_text(f"{group} {group} 1")
    _mount("none", Path("/"), flags=MS_REC | MS_SLAVE)


def overlay(original: Path, changes: Path, scratch: Path, target: Path, flags: int = 0) -> None:
    """Show a folder at ``target``, and keep what is written there in ``changes``."""
    for path in (changes, scratch):
        path.mkdir(0o700, parents=True, exist_ok=True)
    layers = f"lowerdir={pinned(original)},upperdir={pinned(changes)},workdir={pinned(scratch)}"
    # Without `volatile`, the peer's exit would wait until the whole drive is synchronized.
    _mount("overlay", target, "overlay", flags, f"{layers},userxattr,volatile")


def bind(folder: Path, target: Path) -> None:
    """Show a folder, with all that is mounted in it, at ``target`` too."""
    _mount(str(folder), target, flags=MS_BIND | MS_REC)


def hide(folder: Path) -> None:
    """Put an empty folder in the place of this one."""
    _mount("none", folder, "tmpfs")


def pinned(folder: Path) -> Path:
    """Return a path to a folder that needs no quoting, and that later mounts do not affect."""
    return Path(f"/proc/self/fd/{os.open(folder, os.O_PATH)}")


def mount_points() -> list[Path]:
    """Return all paths at which something is mounted."""
    escaped = (line.split()[1] for line in Path("/proc/self/mounts").read_bytes().splitlines())
    points = (
        re.sub(rb"\\(\d{3})", lambda code: bytes([int(code[1], 8)]), each) for each in escaped
    )
    return [Path(os.fsdecode(point)) for point in points]


def _mount(source: str, target: Path, kind: str = "", flags: int = 0, options: str = "") -> None:
    call_libc("mount", os.fsencode(source), bytes(target), kind.encode(), flags, options.encode())

"""State directories of limited size, which a fault can fill. Each is a tmpfs.

They are mounted before the back end starts anything, so that namespaces and containers see them as
part of the run directory. Their contents are lost when the run is removed.
"""

import os
import subprocess
from collections.abc import Iterable
from pathlib import Path

from testnet.plans.plan import PeerPlan
from testnet.runs.run_directory import RunDir
from testnet.testnet_errors import BackendError

BALLAST = "ballast"
DEFAULT_BYTES = 256 << 20  # if a fault fills the disk and its device has no size; takes memory
BLOCK = b"\0" * (1 << 20)
SECONDS = 30.0


def mount(run: RunDir, peers: Iterable[PeerPlan]) -> None:
    """Mount state directories of limited size for these peers.

    Raises:
        BackendError: this user may not mount.
    """
    for peer in peers:
        path = run.state(peer.name)
        path.mkdir(parents=True, exist_ok=True)
        size = peer.limits.disk or DEFAULT_BYTES
        if not path.is_mount():
            _run_command(
                "mount", "-t", "tmpfs", "-o", f"size={size},mode=0777", "p2pfl-testnet", path
            )


def unmount(run: RunDir) -> None:
    """Unmount all of them, whoever mounted them.

    Raises:
        BackendError: one is still in use.
    """
    for path in mounted(run):
        _run_command("umount", path)


def mounted(run: RunDir) -> list[Path]:
    """Return what is mounted in a run directory, the innermost first."""
    try:
        lines = Path("/proc/self/mountinfo").read_text().splitlines()
    except OSError:
        return []  # not Linux, so nothing was mounted
    points = [Path(_decode_path(line.split()[4])) for line in lines]
    inside = [point for point in points if run.path.resolve() in point.parents]
    return sorted(inside, key=lambda point: -len(point.parts))


def fill(run: RunDir, peer: str) -> int:
    """Fill a peer's disk completely, and return the number of bytes written.

    Raises:
        BackendError: the disk has no limit of its own, and would fill the machine's.
    """
    path = run.state(peer)
    if not path.is_mount():
        raise BackendError(
            f"The disk of {peer} has no size limit: give its device a `disk`, or name the peer in "
            "a disk_full fault of the fleet's file. Both need root."
        )
    written = 0
    block = BLOCK
    with (path / BALLAST).open("ab", buffering=0) as file:
        while block:
            try:
                written += file.write(block)
            except OSError:  # no room for a block of this size
                block = block[: len(block) // 2]
    return written


def free(run: RunDir, peer: str) -> None:
    """Delete the file that fills a peer's disk."""
    (run.state(peer) / BALLAST).unlink(missing_ok=True)


def _decode_path(name: str) -> str:
    """Decode a path from mountinfo, which writes white space as octal numbers."""
    return name.encode().decode("unicode_escape").encode("latin-1").decode(errors="replace")


def _run_command(*command: str | os.PathLike[str]) -> None:
    words = [str(word) for word in command]
    try:
        done = subprocess.run(words, capture_output=True, text=True, timeout=SECONDS, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise BackendError(f"`{' '.join(words)}` failed: {error}") from error
    if done.returncode:
        raise BackendError(f"`{' '.join(words)}` failed: {done.stderr.strip()}")

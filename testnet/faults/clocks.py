"""Changes the clocks of single peers with libfaketime, which reads the time from a file.

The library must be loaded when the process starts. It does not change the monotonic clock, as on a
real machine whose clock is set.
"""

from collections.abc import Mapping
from pathlib import Path

from testnet.backends import Backend
from testnet.runs.run_directory import RunDir
from testnet.testnet_errors import BackendError, Unavailable

LIBRARY = "libfaketimeMT.so.1"  # the variant for programs with threads
FOLDERS = (
    "usr/lib/*/faketime",
    "usr/lib/faketime",
    "usr/lib64/faketime",
    "usr/local/lib/faketime",
)
SUPPORTED_BACKENDS = (
    "process",
    "netns",
)  # back ends whose processes can load this machine's libraries


def library() -> Path | None:
    """Return the folder of libfaketime; None if it is not installed."""
    found = [
        path / LIBRARY
        for folder in FOLDERS
        for path in sorted(Path("/").glob(folder))
        if (path / LIBRARY).exists()
    ]
    return found[0] if found else None


def check(backend: str) -> Path:
    """Return the library for a back end.

    Raises:
        Unavailable: it is not installed, or the back end does not support it.
    """
    if backend not in SUPPORTED_BACKENDS:
        raise Unavailable(
            f"clock_skew needs the back end {' or '.join(SUPPORTED_BACKENDS)}: with the back end "
            f"{backend}, peers have no libfaketime."
        )
    found = library()
    if found is None:
        raise Unavailable(
            "clock_skew needs libfaketime: install it (Debian: apt-get install libfaketime), or "
            "remove the fault from the fleet's file."
        )
    return found


def prepare(run: RunDir, node: str, backend: str) -> None:
    """Make a node's processes start with the library, with the right time at first.

    Raises:
        Unavailable: this machine does not support it.
    """
    check(backend)
    _file(run, node).parent.mkdir(parents=True, exist_ok=True)
    _write(run, node, 0.0)


def environment(run: RunDir, node: str, backend: Backend) -> Mapping[str, str]:
    """Return the variables that load the library; none if the node was not prepared.

    Raises:
        Unavailable: the library was removed.
    """
    if not _file(run, node).exists():
        return {}
    return {
        "LD_PRELOAD": str(check(backend.plan.backend)),
        "FAKETIME_TIMESTAMP_FILE": backend.path_in_node(_file(run, node)),
        "FAKETIME_NO_CACHE": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "DONT_FAKE_MONOTONIC": "1",  # its name before 0.9.9
    }


def skew(run: RunDir, node: str, seconds: float) -> None:
    """Change a running peer's clock.

    Raises:
        BackendError: the peer was not prepared.
    """
    if not _file(run, node).exists():
        raise BackendError(
            f"The clock of {node} cannot be changed: name the peer in a clock_skew fault of the "
            "fleet's file, so that it starts with libfaketime."
        )
    _write(run, node, seconds)


def _write(run: RunDir, node: str, seconds: float) -> None:
    run.write(_file(run, node), f"{seconds:+.3f}\n".encode())


def _file(run: RunDir, node: str) -> Path:
    return run.node_folder(node) / "clock"

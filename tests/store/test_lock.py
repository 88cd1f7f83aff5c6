"""The lock of a state directory."""

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from p2pfl_torrent.store import StoreError, locked

ROOT = Path(__file__).parents[2]
KILLED_WITH_A_WORKER = """
import os, signal, sys
from pathlib import Path
from p2pfl_torrent.store import locked

with locked(Path(sys.argv[1])):
    if os.fork() == 0:
        print(os.getpid(), flush=True)
        signal.pause()
    signal.pause()
"""


def test_a_second_peer_is_refused(tmp_path: Path) -> None:
    with locked(tmp_path), pytest.raises(StoreError, match="another peer of this process"):
        with locked(tmp_path):
            raise AssertionError("must not enter")
    with locked(tmp_path):
        pass


@pytest.mark.parametrize("number", [errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP])
def test_a_drive_without_locks_is_reported(
    number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr("msvcrt.locking" if sys.platform == "win32" else "fcntl.flock", refuse)
    with pytest.raises(StoreError, match=r"a drive without file locks .* on a local disk"):
        with locked(tmp_path):
            raise AssertionError("must not enter")


@pytest.mark.thorough
def test_a_worker_that_outlives_its_peer_does_not_keep_the_lock(tmp_path: Path) -> None:
    command = [sys.executable, "-c", KILLED_WITH_A_WORKER, str(tmp_path)]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as peer:
        assert peer.stdout is not None
        worker = int(peer.stdout.readline())
        try:
            with pytest.raises(StoreError, match="in use by another peer:"), locked(tmp_path):
                raise AssertionError("must not enter")
            peer.kill()
            peer.wait()
            with locked(tmp_path):
                pass
        finally:
            peer.kill()
            subprocess.run(["kill", "-9", str(worker)], check=True)

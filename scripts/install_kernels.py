"""Installs the extra ``kernels`` and compiles them, if this machine has wheels of numba.

It never fails, since peers compute the same results without them.
"""

import subprocess
import sys
from importlib import invalidate_caches
from pathlib import Path

from p2pfl_torrent.extras import EXTRAS
from p2pfl_torrent.kernels.loading import KernelError, load

CONSTRAINTS = Path(__file__).resolve().parent.parent / "constraints.txt"


def main() -> None:
    """Install and compile, or print why peers will use NumPy alone."""
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "install", "--quiet"]
    wheels = ["--no-compile", "--only-binary=:all:", "-c", str(CONSTRAINTS), *EXTRAS["kernels"]]
    if subprocess.run([*pip, *wheels]).returncode:
        print("numba cannot be installed here. Peers work without it, but compute more slowly.")
        return
    invalidate_caches()
    try:
        load()
    except KernelError as error:
        print(error)


if __name__ == "__main__":
    main()

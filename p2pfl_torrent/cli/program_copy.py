"""Runs a user's program as ``python PROGRAM`` does, as a child of ``p2pfl-torrent run``.

It ends with its parent, and SIGTERM leaves its ``with`` blocks.
"""

from __future__ import annotations

import runpy
import signal
import sys
from pathlib import Path

from p2pfl_torrent.cli.exit_with_parent import exit_with_parent

if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    exit_with_parent()
    del sys.argv[0]
    sys.path[0] = str(Path(sys.argv[0]).resolve().parent)
    runpy.run_path(sys.argv[0], run_name="__main__")

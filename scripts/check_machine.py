"""Checks that this machine has what `make setup` needs, and says in one sentence what is missing.

Must run on any version of Python 3, so it uses no recent features.
"""

import importlib.util
import sys


def what_is_missing() -> "str | None":
    """Return a sentence that says what to do, or None if nothing is missing."""
    version = "{}.{}.{}".format(*sys.version_info[:3])
    if not (3, 14) <= sys.version_info[:2] <= (3, 15) or version == "3.14.1":
        return (
            f"p2pfl_torrent needs Python 3.14 or 3.15, except 3.14.1, but {sys.executable} is "
            f"{version}: get one, for example with `uv python install 3.14`, and run make again. "
            "If it is not on the PATH, name it: `make setup PYTHON=/path/to/python`."
        )
    if importlib.util.find_spec("ensurepip") is None:
        return (
            "This Python cannot create virtual environments: install its venv module "
            "(on Debian: apt-get install python3-venv) and run make again."
        )
    return None


if __name__ == "__main__":
    sys.exit(what_is_missing())

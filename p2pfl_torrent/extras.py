"""Install commands for the packages of optional features.

The package is not published on an index, so a command must list the packages themselves instead of
``p2pfl-torrent[plots]``.
"""

import sys
from importlib.util import find_spec

EXTRAS = {
    "demo": ("scikit-learn>=1.10.0",),
    "docker": ("docker>=7.2.0",),
    "huggingface": ("transformers>=5.27.1", "accelerate>=1.16.0"),
    "kernels": ("numba>=0.68.1",),
    "lightning": ("lightning>=2.6.6",),
    "plots": ("matplotlib>=3.11.2",),
    "ray": ("ray>=2.61.0",),
    "tensorboard": ("tensorboard>=2.22.0",),
    "vision": ("torchvision>=0.28.0",),
}
"""The extras in pyproject.toml that messages to users mention."""

NEWEST_PYTHON = {"ray": (3, 14)}
"""The extras that have no wheels for later Pythons."""


def pip_command(*arguments: str) -> str:
    """Return ``pip install`` with these arguments, for uv if the environment has no pip."""
    pip = "pip" if find_spec("pip") else "uv pip"
    return " ".join((pip, "install", *arguments))


def install_command(extra: str) -> str:
    """Return the command that installs the packages of an extra."""
    command = pip_command(*map(repr, EXTRAS[extra]))
    if extra in NEWEST_PYTHON and sys.version_info[:2] > NEWEST_PYTHON[extra]:
        return "{}, with Python {}.{}".format(command, *NEWEST_PYTHON[extra])
    return command

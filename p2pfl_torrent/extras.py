"""Install commands for the packages of optional features.

The package is not published on an index, so a command must list the packages themselves instead of
``p2pfl-torrent[plots]``.
"""

import sys

EXTRAS = {
    "demo": ("scikit-learn>=1.4",),
    "docker": ("docker>=7.1",),
    "huggingface": ("transformers>=4.57.1", "accelerate>=1.3"),
    "kernels": ("numba>=0.62",),
    "lightning": ("lightning>=2.4",),
    "plots": ("matplotlib>=3.8",),
    "ray": ("ray>=2.52",),
    "tensorboard": ("tensorboard>=2.16.2",),
    "vision": ("torchvision>=0.18.1",),
    "zstd": ("zstandard>=0.24",),
}
"""The extras in pyproject.toml that messages to users mention."""

NEWEST_PYTHON = {"ray": (3, 14)}
"""The extras that have no wheels for later Pythons."""


def install_command(extra: str) -> str:
    """Return the command that installs the packages of an extra."""
    command = f"pip install {' '.join(repr(package) for package in EXTRAS[extra])}"
    if extra in NEWEST_PYTHON and sys.version_info[:2] > NEWEST_PYTHON[extra]:
        return "{}, with Python {}.{} or older".format(command, *NEWEST_PYTHON[extra])
    return command

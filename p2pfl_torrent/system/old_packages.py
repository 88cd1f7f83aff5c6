"""Finds installed packages that are too old, as after another library has lowered them."""

from __future__ import annotations

import re
from contextlib import suppress
from importlib import metadata

REQUIREMENTS = (
    "libp2p>=0.8.1 trio>=0.27 exceptiongroup>=1.2 torch>=2.3 numpy>=1.26 safetensors>=0.5 "
    "networkx>=3.2 multiaddr>=0.2 base58>=2.1 blake3>=1 PyNaCl>=1.6.2 cryptography>=42 "
    "protobuf>=6.32.1 psutil>=5.9 dnspython>=2.7 wsproto>=1.2 h11>=0.16 zeroconf>=0.149.16 "
    "miniupnpc>=2.3.3 prometheus-client>=0.24.1 rich>=13 argcomplete>=3.3 msgspec>=0.19 PyYAML>=6"
).split()
"""The lower bounds in pyproject.toml. A copy or a clone of this package has no current metadata."""


def describe_old_packages() -> str:
    """Return a sentence on the packages that are too old for this one or libp2p; "" if none are."""
    requirements = list(REQUIREMENTS)
    with suppress(metadata.PackageNotFoundError):
        requirements += [each for each in metadata.requires("libp2p") or () if ";" not in each]
    old: dict[str, tuple[str, str]] = {}
    for requirement in requirements:
        if bound := re.match(r"([\w.-]+).*?[>=]=([\d.]+)", requirement):
            name, least = bound[1].lower(), bound[2]
            with suppress(metadata.PackageNotFoundError):
                if (found := metadata.version(name)) and _numbers(found) < _numbers(least):
                    old.setdefault(name, (f"{name} {found}", f'"{name}>={least}"'))
    if not old:
        return ""
    installed, needed = zip(*old.values(), strict=True)
    verb = "is" if len(old) == 1 else "are"
    return f"{' and '.join(installed)} {verb} too old: run `pip install {' '.join(needed)}`."


def _numbers(version: str) -> list[int]:
    """Return a version's first three numbers, with zeros for those that it lacks."""
    release = re.split(r"[^\d.]", version)[0]
    return [*map(int, re.findall(r"\d+", release)), 0, 0, 0][:3]

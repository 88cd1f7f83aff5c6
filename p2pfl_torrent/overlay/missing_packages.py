"""Lets libp2p be imported without coincurve and miniupnpc, which have no wheels for Python 3.14.

Peers have Ed25519 keys, so they need coincurve only to read another node's secp256k1 key. They
never use libp2p's module for UPnP.
"""

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec
from types import ModuleType

PACKAGE_BY_IMPORTER = {
    "libp2p.crypto.ecc": "coincurve",  # on Windows
    "libp2p.crypto.secp256k1": "coincurve",
    "libp2p.discovery.upnp.upnp": "miniupnpc",
}
CLASSES = {"coincurve": ("PrivateKey", "PublicKey"), "miniupnpc": ("UPnP",)}


def spec_with_placeholder(name: str, path: Sequence[str] | None) -> ModuleSpec | None:
    """Return the spec of a libp2p module that imports a missing package; None for other modules."""
    package = PACKAGE_BY_IMPORTER.get(name)
    if package is None or find_spec(package) is not None:
        return None
    spec = PathFinder.find_spec(name, path)
    if spec is not None and spec.origin is not None:
        spec.loader = _PlaceholderLoader(name, spec.origin)
    return spec


class _PlaceholderLoader(SourceFileLoader):
    """Gives the placeholder to one module only, since other libraries may test for the package."""

    def exec_module(self, module: ModuleType) -> None:
        package = PACKAGE_BY_IMPORTER[self.name]
        sys.modules[package] = _make_placeholder(package)
        try:
            super().exec_module(module)
        finally:
            del sys.modules[package]


def _make_placeholder(package: str) -> ModuleType:
    class Unavailable:
        def __init__(self, *arguments: object) -> None:
            # coincurve raises ValueError for an invalid key, so libp2p refuses the key as usual.
            raise ValueError(f"the package {package} is not installed")

    placeholder = ModuleType(package)
    for name in CLASSES[package]:
        setattr(placeholder, name, Unavailable)
    return placeholder

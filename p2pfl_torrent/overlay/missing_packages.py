"""Lets libp2p be imported without coincurve, fastecdsa and miniupnpc, which lack wheels.

libp2p needs them for secp256k1 keys, for the SECIO handshake and for its own UPnP. Peers use none
of these.
"""

import sys
from collections.abc import Sequence
from importlib.abc import Loader
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from types import ModuleType
from typing import NoReturn, Self

IMPORTS = {
    "libp2p.crypto.ecc": ("coincurve", "fastecdsa", "fastecdsa.encoding.sec1"),
    "libp2p.crypto.key_exchange": ("fastecdsa.encoding",),
    "libp2p.crypto.secp256k1": ("coincurve",),
    "libp2p.discovery.upnp.upnp": ("miniupnpc",),
}
"""The modules of libp2p that import these packages on some system, and what they import."""


def spec_with_placeholder(name: str, path: Sequence[str] | None) -> ModuleSpec | None:
    """Return the spec of a libp2p module that imports a missing package; None for other modules."""
    missing = [each for each in IMPORTS.get(name, ()) if find_spec(_package_of(each)) is None]
    if not missing:
        return None
    spec = PathFinder.find_spec(name, path)
    if spec is not None and spec.loader is not None:
        spec.loader = _PlaceholderLoader(spec.loader, missing)
    return spec


def _package_of(module: str) -> str:
    return module.partition(".")[0]


class _PlaceholderLoader(Loader):
    """Gives placeholders to one module only, since other libraries may test for the packages."""

    def __init__(self, loader: Loader, missing: Sequence[str]) -> None:
        self._loader = loader
        self._missing = missing

    def exec_module(self, module: ModuleType) -> None:
        sys.modules.update({name: _Placeholder(name) for name in self._missing})
        try:
            self._loader.exec_module(module)
        finally:
            for name in self._missing:
                del sys.modules[name]


class _Placeholder(ModuleType):
    """Stands for a missing module and for everything in it, and raises when it is called."""

    def __getattr__(self, name: str) -> Self:
        if name.startswith("_"):  # Python and inspecting tools ask for these
            raise AttributeError(name)
        return self

    def __call__(self, *arguments: object, **options: object) -> NoReturn:
        # As coincurve does for an invalid key, which libp2p then refuses as usual.
        raise ValueError(f"the package {_package_of(self.__name__)} is not installed")

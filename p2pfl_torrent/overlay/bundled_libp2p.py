"""Chooses between the py-libp2p that our wheel contains and one that the user has installed.

The bundled copy is not on ``sys.path``, where pip and other tools would take it for an installed
package with missing requirements. docs/adr/tools.md says why it exists.
"""

import sys
import warnings
from collections.abc import Iterable, Sequence
from importlib import metadata, resources
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import cast

from p2pfl_torrent.core.errors import P2PFLWarning

PACKAGE = "p2pfl_torrent_bundled"  # scripts/build_hook.py fills it


def choose_libp2p() -> None:
    """Make ``import libp2p`` load the tested version, and warn if the user has another one.

    A process can hold only one libp2p, so a program that has imported its own keeps that.
    """
    spec = find_spec(PACKAGE)
    if spec is None:  # sources that were never installed
        return
    bundle = _BundleFinder(spec)
    tested = bundle.distribution.version
    installed = next((each.version for each in metadata.distributions(name="libp2p")), None)
    if installed == tested:
        return
    if "libp2p" in sys.modules:
        warnings.warn(
            f"This program has imported its own libp2p {installed}, but p2pfl_torrent was tested "
            f"only with {tested}: install that version, or run peers in a program of their own.",
            P2PFLWarning,
            stacklevel=1,
        )
        return
    sys.meta_path.insert(0, bundle)
    if installed is not None:
        warnings.warn(
            f"p2pfl_torrent was not tested with the installed libp2p {installed}, so this process "
            f"uses the bundled {tested}; other programs keep the installed one.",
            P2PFLWarning,
            stacklevel=1,
        )


class _BundleFinder(metadata.DistributionFinder):
    """Finds the bundled libp2p, and its metadata, from which libp2p reads its own version."""

    def __init__(self, package: ModuleSpec) -> None:
        self._path = package.submodule_search_locations
        entries = resources.files(package.name).iterdir()
        about = next(entry for entry in entries if entry.name.endswith(".dist-info"))
        self.distribution = metadata.PathDistribution(cast(Path, about))  # or a path in a zip file

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return PathFinder.find_spec(fullname, self._path) if fullname == "libp2p" else None

    def find_distributions(
        self,
        context: metadata.DistributionFinder.Context = metadata.DistributionFinder.Context(),  # noqa: B008 - as in the base class
    ) -> Iterable[metadata.Distribution]:
        return [self.distribution] if context.name == "libp2p" else []

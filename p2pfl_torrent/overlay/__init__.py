"""Connects peers over the network by py-libp2p: encrypted connections, streams and gossip."""

import sys
from collections.abc import Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

from p2pfl_torrent.overlay.bundled_libp2p import choose_libp2p
from p2pfl_torrent.overlay.missing_packages import spec_with_placeholder


class _Libp2pImportHook(MetaPathFinder):
    """Replaces libp2p's DNS resolver, and packages that it lacks, when libp2p is imported.

    Replacing the resolver at once would import multiaddr and dnspython. That takes 0.4 s, also for
    commands that need neither, such as ``p2pfl-torrent id``.
    """

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname == "libp2p":
            from p2pfl_torrent.overlay import dns_resolver

            dns_resolver.install()
        return spec_with_placeholder(fullname, path)


choose_libp2p()
sys.meta_path.insert(0, _Libp2pImportHook())  # before the finder of the bundled libp2p

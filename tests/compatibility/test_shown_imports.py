"""Users may have copied any import from a released page or example, so these paths must stay."""

from __future__ import annotations

import pkgutil

import pytest

# The adapter for Flower needs Flower, so test_public_interface.py checks it with a stand-in.
SHOWN = (
    "cli:main",
    "learning.architecture:architecture_of",
    "learning.architecture:describe_layout",
    "learning.proximal:proximal_term",
    "learning.state:describe",
    "overlay.identity:Identity",
    "overlay.identity:key_file",
    "peer.peer_identity:identity_of",
    "runlog:read_events",
    "statistics:RoundFinished",
)


@pytest.mark.parametrize("path", SHOWN)
def test_an_import_that_a_release_has_shown_still_works(path: str) -> None:
    assert callable(pkgutil.resolve_name(f"p2pfl_torrent.{path}"))

"""The wire revision, which all peers and bootstrap nodes of a swarm must share."""

from typing import Annotated

import msgspec

REVISION = 21
"""Raise it with every change to a message, or to a rule that peers must apply alike."""

Revision = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)]
"""The field of a message. If it is left out, it is 0."""


def other_revision(peer: str) -> str:
    """Return the sentence with which a peer of another revision is refused."""
    return (
        f"{peer} runs another version of p2pfl-torrent: install the same version at all sites and "
        "bootstrap nodes."
    )

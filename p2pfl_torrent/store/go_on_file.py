"""``<state>/go-on``, by which the user ends a wait."""

import os
import re
from collections.abc import Mapping, Set
from pathlib import Path
from typing import NamedTuple

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.system.files import read_file, remove

GO_ON = "go-on"
MOUNT_VARIABLE = "P2PFL_TORRENT_MOUNT"
"""In a container, ``INSIDE=OUTSIDE``: a mounted folder's path there, and on the user's machine."""
_ID_PREFIX = "12D3KooW"  # of every PeerId
_IN_WORD = r"""[^\s,"']"""


class GoOn(NamedTuple):
    """The contents of the file ``go-on``.

    Attributes:
        members: those that it lists; None if it applies to all.
        unknown: its words that are no names of sites.
    """

    members: Set[PeerId] | None
    unknown: tuple[str, ...] = ()


def go_on_path(state_dir: Path) -> str:
    """Return the path at which the user creates ``go-on``, who is outside of any container."""
    file = state_dir.absolute() / GO_ON
    inside, _, outside = os.environ.get(MOUNT_VARIABLE, "").partition("=")
    if outside and file.is_relative_to(inside):
        return str(outside / file.relative_to(inside))
    return str(file)


def take_go_on(state_dir: Path, names: Mapping[str, str]) -> GoOn | None:
    """Read and delete the file ``go-on``; None if there is none.

    Args:
        names: of the sites, by PeerId.
    """
    try:
        data = read_file(state_dir / GO_ON)
        remove(state_dir / GO_ON)
    except OSError:
        return None
    encoding = "utf-16" if data.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8-sig"
    text = data.decode(encoding, errors="ignore").replace("\0", "")
    listed = set()
    for peer, name in sorted(names.items(), key=lambda item: -len(item[1])):
        text, count = re.subn(rf"(?<!{_IN_WORD}){re.escape(name)}(?!{_IN_WORD})", ",", text)
        if count:
            listed.add(PeerId(peer))
    words = re.findall(f"{_IN_WORD}+", text)
    listed.update(word for word in words if word.startswith(_ID_PREFIX))
    unknown = tuple(word for word in words if word not in listed) if names else ()
    return GoOn(listed if listed or unknown else None, unknown)

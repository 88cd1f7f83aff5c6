"""A runner in which small models are merged early too, and the power can fail at each step."""

import os
from pathlib import Path

from tests.virtual.runner import serve

STEP = "draft"
"""The log has a sync of a file with this name whenever a site has added to its draft."""


def merge_early() -> None:
    from p2pfl_torrent.core.round import early_merge
    from p2pfl_torrent.peer.member.peer_storage import _Draft

    early_merge.MIN_STATE_BYTES = 0
    add = _Draft.add

    async def add_and_mark(draft, fill):
        result = await add(draft, fill)
        _mark_step()
        return result

    _Draft.add = add_and_mark


def _mark_step() -> None:
    with Path(STEP).open("wb") as marker:  # in no site's directory, so this saves nothing
        os.fsync(marker.fileno())


if __name__ == "__main__":
    serve(merge_early)

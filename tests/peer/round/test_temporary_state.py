"""A temporary state directory need not survive a power cut, so rounds do not wait for the disk."""

import pytest

from p2pfl_torrent.store import atomic_files
from tests.peer.swarms import LAYERS, all_done, swarm


@pytest.mark.parametrize("is_temporary", [True, False])
async def test_arrays_are_synced_only_in_a_lasting_directory(is_temporary, tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(atomic_files, "sync_directory", synced.append)
    async with swarm(2, state_dirs=None if is_temporary else tmp_path, **LAYERS) as members:
        await all_done(members)
    is_synced = any(folder.match("changes/checkpoints") for folder in synced)
    assert is_synced is not is_temporary

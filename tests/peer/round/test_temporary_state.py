"""A temporary state directory need not survive a power cut, so rounds do not wait for the disk."""

import os

from tests.peer.swarms import LAYERS, all_done, swarm


async def test_a_later_round_syncs_no_file(monkeypatch):
    synced = []

    async def watch_disk(member, round):
        if round == 3:
            monkeypatch.setattr(os, "fsync", synced.append)
        if round == 4:
            monkeypatch.undo()

    federate = {**LAYERS["federate"], "total_round_num": 4}
    async with swarm(2, before_exchange=watch_disk, **{**LAYERS, "federate": federate}) as members:
        await all_done(members)
    assert not synced

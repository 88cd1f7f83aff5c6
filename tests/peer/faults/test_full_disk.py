"""A peer whose disk becomes full during a round waits, and continues when there is space."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pfl_torrent.core.user_events import ChunkReceived, ManifestSeen, StorageChanged
from tests.peer.disks import Disk
from tests.peer.swarms import Member, all_done, swarm, until


@pytest.mark.parametrize("when", ["it publishes", "it receives"])
async def test_a_peer_with_a_full_disk_waits_for_free_space(
    skipping_clock, when: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = Disk(tmp_path / "2", monkeypatch)

    async def before_exchange(member: Member, round: int) -> None:
        first, second = members
        if round != 2:
            return
        if member is second and when == "it publishes":
            disk.full = True
        elif member is first and when == "it receives":
            await until(lambda: any(seen.round == 2 for seen in first.events_of(ManifestSeen)))
            disk.full = True

    async with swarm(2, before_exchange=before_exchange, state_dirs=tmp_path) as members:
        second = members[1]
        await until(lambda: bool(second.events_of(StorageChanged)))
        assert len(second.reports) == 1
        disk.full = False
        await all_done(members)
    full, usable = second.events_of(StorageChanged)
    assert (full.change, usable.change) == ("full", "usable")
    assert "No space left on device" in full.detail
    assert "make room on its disk" in full.detail
    mine, other = second.reports[1], members[0].reports[1]
    assert mine.model_hash == other.model_hash
    assert {owner.status for owner in mine.owners} == {"complete"}
    received = [
        (chunk.owner, chunk.round, chunk.chunk) for chunk in second.events_of(ChunkReceived)
    ]
    assert len(set(received)) == len(received)

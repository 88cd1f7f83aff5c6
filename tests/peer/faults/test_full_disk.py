"""A peer whose disk becomes full during a round waits, and continues when there is space."""

import errno
import os
import re
import shutil
from pathlib import Path

import pytest

from p2pfl_torrent.core.user_events import (
    ChunkReceived,
    ManifestSeen,
    StorageChanged,
    WarningIssued,
)
from tests.peer.disks import Disk
from tests.peer.swarms import LAYERS, Member, all_done, has_layers, swarm, until


@pytest.mark.thorough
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
    assert re.search(r"needs about \d+ kB .* are free.* state_dir", full.detail)
    mine, other = second.reports[1], members[0].reports[1]
    assert mine.model_hash == other.model_hash
    assert {owner.status for owner in mine.owners} == {"complete"}
    received = [
        (chunk.owner, chunk.round, chunk.chunk) for chunk in second.events_of(ChunkReceived)
    ]
    assert len(set(received)) == len(received)


@pytest.mark.thorough
@pytest.mark.parametrize("when", [1, 2])
@pytest.mark.parametrize(
    "sections", [LAYERS, {"chunk": {"compression": "topk"}}], ids=["layers", "topk"]
)
async def test_a_disk_without_room_for_new_folders_is_waited_for(
    skipping_clock, sections, when: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, mkdir = Disk(tmp_path / "2", monkeypatch), Path.mkdir

    def make_if_room(path: Path, *args, **options) -> None:
        if disk.full and tmp_path / "2" in path.parents and not path.exists():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        mkdir(path, *args, **options)

    async def fill(member: Member, round: int) -> None:
        disk.full |= (member.number, round) == (2, when)

    monkeypatch.setattr(Path, "mkdir", make_if_room)
    sections = {**sections, "federate": {**sections.get("federate", {}), "total_round_num": 3}}
    async with swarm(3, before_exchange=fill, state_dirs=tmp_path, **sections) as members:
        await until(lambda: bool(members[1].events_of(StorageChanged)))
        disk.full = False
        await all_done(members)
    reports = [member.reports[when - 1] for member in members]
    assert len({report.model_hash for report in reports}) == 1
    assert {len(report.counted) for report in reports} == {3}
    assert has_layers(reports[0]) == ("progressive_share" in sections["chunk"])


@pytest.mark.parametrize(
    ("mode", "models", "need"),
    [("auto", 4, 360), ("auto", 7, 0), ("swarm", 7, 590)],
)
async def test_a_small_disk_is_warned_of_before_the_training(
    mode, models, need, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, recwarn
) -> None:
    usage = shutil.disk_usage(tmp_path)._replace(free=models * 65_536)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    expected = rf"needs about {need} kB .* kB more are free.* state_dir"

    async def before_exchange(member: Member, round: int) -> None:
        messages = [
            each.message for each in member.events_of(WarningIssued) if "disk" in each.topic
        ]
        assert len(messages) == bool(need)
        assert all(re.search(expected, message) for message in messages), messages

    options = {"before_exchange": before_exchange, "federate": {"mode": mode}}
    async with swarm(2, state_dirs=tmp_path, **options) as members:
        await all_done(members)
    assert any("will probably fill up" in str(each.message) for each in recwarn) == bool(need)

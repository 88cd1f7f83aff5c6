"""A file is damaged while its peer trains: it reaches no model, and the user is warned."""

from pathlib import Path

import pytest
import trio

from p2pfl_torrent import WarningIssued
from p2pfl_torrent.peer.member.peer_storage import PeerStorage
from p2pfl_torrent.peer.weights.base_models import BaseModels
from tests.peer.disks import overwrite
from tests.peer.swarms import LAYERS, Member, all_done, swarm

pytestmark = pytest.mark.filterwarnings("ignore:.* was damaged, and has been:UserWarning")


def flip_exponent(path: Path) -> None:
    """Make the last value of a file huge."""
    data = path.read_bytes()
    overwrite(path, data[:-1] + bytes([data[-1] & 0x80 | 0x7E]))


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("sections", "folder", "topic"),
    [
        (LAYERS, "checkpoints", "damaged checkpoint"),
        ({"federate": {"aggregator": "fedadam"}}, "checkpoints", "damaged checkpoint"),
        ({"chunk": {"compression": "topk"}}, "unsent/checkpoints", "damaged file"),
    ],
    ids=["layers", "fedadam", "topk"],
)
async def test_a_flipped_bit_reaches_no_model(sections, folder, topic, tmp_path: Path) -> None:
    async def damage(member: Member, round: int) -> None:
        if (member.number, round) == (2, 2):
            flip_exponent(tmp_path / "2" / folder / "round-1.safetensors")

    sections = {**sections, "federate": {**sections.get("federate", {}), "total_round_num": 3}}
    async with swarm(3, before_exchange=damage, state_dirs=tmp_path, **sections) as members:
        await all_done(members)
    assert topic in {warning.topic for warning in members[1].events_of(WarningIssued)}
    assert len({member.reports[1].model_hash for member in members}) == 1
    assert len(members[0].reports[1].counted) == 3
    assert all(weight.abs().max() < 10 for weight in members[0].model.parameters())


@pytest.mark.thorough
async def test_the_repair_waits_for_members_that_are_still_merging(tmp_path, monkeypatch):
    has_asked = trio.Event()
    fetch = BaseModels._fetch
    write = PeerStorage.write_checkpoint

    async def fetch_and_record(bases, *args, **options):
        weights = await fetch(bases, *args, **options)
        has_asked.set()
        return weights

    async def write_late(storage, *args):
        if storage._state_dir.name == "1":
            await has_asked.wait()
        return await write(storage, *args)

    async def damage(member, round):
        if (member.number, round) == (2, 2):
            flip_exponent(tmp_path / "2" / "checkpoints" / "round-1.safetensors")

    monkeypatch.setattr(BaseModels, "_fetch", fetch_and_record)
    monkeypatch.setattr(PeerStorage, "write_checkpoint", write_late)
    federate = {"aggregator": "fedadam", "total_round_num": 2}
    async with swarm(2, before_exchange=damage, state_dirs=tmp_path, federate=federate) as members:
        await all_done(members)
    assert "damaged checkpoint" in {each.topic for each in members[1].events_of(WarningIssued)}
    assert len({member.reports[1].model_hash for member in members}) == 1

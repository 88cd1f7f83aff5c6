"""Sites whose libzstd packs the same content to other bytes get one model, and accuse nobody."""

from compression import zstd
from contextvars import ContextVar
from typing import Any

import pytest

from p2pfl_torrent import AverageRejected
from p2pfl_torrent.core.model import zstd_frames
from p2pfl_torrent.core.user_events import UpdateRefused
from tests.peer.round.test_modes import flat
from tests.peer.swarms import Member, all_done, swarm

SITE: ContextVar[int] = ContextVar("site")
REDUCE = {"mode": "reduce"}
GROUPS = {"type": "groups", "group_size": 2}
CASES: dict[str, dict[str, dict[str, Any]]] = {
    "swarm": {"chunk": {"compression": "int8"}},
    "checked by sums": {"federate": REDUCE},
    "a codec": {"federate": REDUCE, "chunk": {"compression": "topk"}},
    "a robust rule": {"federate": {**REDUCE, "aggregator": "fedmedian"}},
    "groups": {"federate": REDUCE, "chunk": {"compression": "int8"}, "topology": GROUPS},
}


@pytest.fixture
def packers(monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """Let each of four sites write other frames. Returns the sites that have packed any."""
    packed: set[int] = set()
    take_part = Member.take_part

    async def take_part_as_site(member: Member, *arguments: Any) -> None:
        SITE.set(member.number)
        await take_part(member, *arguments)

    def pack(content: bytes, level: int) -> bytes:
        site = SITE.get()
        packed.add(site)
        packer = zstd.ZstdCompressor(level)
        packer.set_pledged_input_size(len(content))
        first_block = packer.compress(content[:site], packer.FLUSH_BLOCK)
        return first_block + packer.compress(content[site:], packer.FLUSH_FRAME)

    monkeypatch.setattr(Member, "take_part", take_part_as_site)
    monkeypatch.setattr(zstd_frames, "pack", pack)
    return packed


@pytest.mark.thorough
@pytest.mark.parametrize("case", CASES)
async def test_sites_that_pack_differently_agree(case: str, packers: set[int]) -> None:
    sections = CASES[case] | {"chunk": {"zstd_level": 3, **CASES[case].get("chunk", {})}}

    async with swarm(4, **sections) as members:
        await all_done(members)

    assert packers == {1, 2, 3, 4}
    for member in members:
        assert (flat(member) == flat(members[0])).all()
        assert [each.lacking for each in member.reports] == [(), ()]
        for accusation in (AverageRejected, UpdateRefused):
            assert member.events_of(accusation) == []

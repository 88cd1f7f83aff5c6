"""A peer downloads the others' state, and is killed before it finishes its next round."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from p2pfl_torrent.core.user_events import RoundStarted
from tests.peer.round.test_straggler import TORRENT, Straggler
from tests.peer.swarms import TEST_TIMEOUT, Member, config, swarm

SECTIONS: dict[str, dict[str, Any]] = {
    "federate": {"total_round_num": 3, "max_staleness": 2},
    "bittorrent": TORRENT,
}


def merged_in(member: Member) -> dict[tuple[int, int], int | None]:
    """(number of the owner, round) of each known update -> the round in which it was merged."""
    return {
        (known.manifest.header.num_samples // 10, known.manifest.round): known.merged_in
        for known in member.exchange_driver.machine.registry
    }


async def one_catches_up_with_round_2(state_dirs: Path) -> dict[tuple[int, int], int | None]:
    """The first of three members misses round 1, catches up, and is stopped in round 2.

    Returns:
        the updates that it knew then; see ``counted``.
    """
    straggler = Straggler({1: 2}, max_staleness=2)
    has_caught_up = trio.Event()

    async def before_exchange(member: Member, round: int) -> None:
        if member.number == 1 and round == 2:
            has_caught_up.set()
            await trio.sleep_forever()
        await straggler.before_exchange(member, round)

    async with swarm(
        3,
        before_exchange=before_exchange,
        state_dirs=state_dirs,
        **SECTIONS,
    ) as members:
        with trio.fail_after(TEST_TIMEOUT):
            await has_caught_up.wait()
        return merged_in(members[0])


@pytest.mark.thorough
async def test_a_restarted_peer_continues_from_the_downloaded_state(
    tmp_path: Path, clock: MockClock
) -> None:
    known = await one_catches_up_with_round_2(tmp_path)
    clock.rate = 1000.0  # without the other members, it waits for them first
    restarted = Member(config(3, [], str(tmp_path / "1"), SECTIONS), 1)
    async with restarted.peer:
        assert [event.round for event in restarted.events_of(RoundStarted)] == [2]
        assert merged_in(restarted) == known
        assert {known[2, 1], known[3, 1]} == {1}
        assert len(restarted.exchange_driver.machine.contained_updates()) == 2
        assert known[1, 1] is None  # it arrived too late for that aggregate

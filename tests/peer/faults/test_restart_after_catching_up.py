"""A peer downloads the others' state, and is killed before it finishes its next round."""

from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from p2pfl_torrent.core.lifecycle import hand_in
from p2pfl_torrent.core.routes.swarm import SwarmRoute
from p2pfl_torrent.core.user_events import RoundStarted
from tests.peer.round.test_straggler import TIMEOUT, Straggler
from tests.peer.swarms import TEST_TIMEOUT, Member, config, swarm

SECTIONS: dict[str, dict[str, Any]] = {
    "federate": {"total_round_num": 3},
    "bittorrent": {"timeout": TIMEOUT},
}


async def one_catches_up_with_round_2(state_dirs: Path) -> str:
    """The first of three members misses round 1, catches up, and is stopped in round 2.

    Returns:
        the hash of the model that another member has computed in round 1.
    """
    straggler = Straggler({1: 2}, max_staleness=0)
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
        assert members[0].reports[0].closed_by == "late"
        return members[1].reports[0].model_hash


@pytest.mark.thorough
async def test_a_restarted_peer_continues_from_the_downloaded_state(
    tmp_path: Path, clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hand_in, "MAX_FIRST_ROUNDS", 0)  # as after a hang, so it hands nothing in
    monkeypatch.setattr(SwarmRoute, "on_training_ended", lambda route, now: False)
    model_hash = await one_catches_up_with_round_2(tmp_path)
    clock.rate = 1000.0  # without the other members, it waits for them first
    restarted = Member(config(3, [], str(tmp_path / "1"), SECTIONS), 1)
    async with restarted.peer:
        started = restarted.events_of(RoundStarted)
        assert [(event.round, event.model_hash) for event in started] == [(2, model_hash)]

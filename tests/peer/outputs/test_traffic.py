"""A peer's statistics divide all its traffic by purpose."""

from dataclasses import asdict

import pytest

from tests.peer.swarms import all_done, swarm

MODEL_BYTES = 2 * 64 * 128 * 4


async def test_what_one_member_sends_for_a_purpose_the_other_receives_for_it() -> None:
    async with swarm(2) as members:
        await all_done(members)
    first, second = (member.swarm_member.statistics() for member in members)
    for sender, receiver in ((first, second), (second, first)):
        sent = asdict(sender.traffic_up)
        assert all(sent.values())
        # The last messages may find the other member gone.
        assert asdict(receiver.traffic_down) == pytest.approx(sent, abs=1000)
        assert sent.pop("total") == sum(sent.values())
    start_weights = second.traffic_down.weights - second.bytes_down
    assert start_weights == pytest.approx(MODEL_BYTES, rel=0.2)

"""Peers that start a round with different models, as after a partition, end it with one."""

from pathlib import Path

import pytest

from p2pfl_torrent.core.model.tensors import model_hash
from tests.peer.swarms import Member, all_done, swarm

DIFFERING = 2  # the round that one member starts with another model


async def start_differently(member: Member, round: int) -> None:
    """Let the last member start with another model than the others."""
    if member.number != 3 or round != DIFFERING:
        return
    node = member.node
    state = {
        name: array + 1 for name, array in node.member.stored.checkpoints.load(round - 1).items()
    }
    node.member.stored.checkpoints.save(round - 1, state)
    node.member.life.base_hash = model_hash(
        node.member.member_rounds.runner.context.plan.state, state
    )
    node.member.stored.store.finish_round(
        round - 1, "complete", node.member.life.base_hash, b"{}", ()
    )


@pytest.mark.thorough
@pytest.mark.parametrize("aggregator", ["fedavg", "fedadam"])
async def test_the_next_round_ends_with_one_model(aggregator: str, tmp_path: Path) -> None:
    async with swarm(
        3,
        before_exchange=start_differently,
        state_dirs=tmp_path,
        federate={"aggregator": aggregator, "total_round_num": DIFFERING},
    ) as members:
        await all_done(members)
    assert members[0].reports[1].agreement == 0.5
    paths = [tmp_path / k / "checkpoints" / f"round-{DIFFERING}.safetensors" for k in "123"]
    assert len({path.read_bytes() for path in paths}) == 1

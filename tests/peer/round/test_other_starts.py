"""A member that begins a round from other weights than the rest cannot change their model."""

import numpy as np
import pytest

from p2pfl_torrent import WarningIssued
from p2pfl_torrent.core.model.tensors import model_hash
from tests.peer.swarms import Member, all_done, claim_start, swarm

pytestmark = pytest.mark.thorough
DELTA = {"compression": "int8", "delta": True}
LAYERS = {"compression": "progressive", "progressive_share": 0.1}
SETTINGS = {
    "layers": (LAYERS, {}),
    "delta": (DELTA, {}),
    "topk": ({"compression": "topk"}, {}),
    "server optimizer": (LAYERS, {"aggregator": "nesterov"}),
    "mean gradients": (LAYERS, {"drift_correction": True}),
}
DEFENCES = [{"aggregator": "fedmedian"}, {"clip_norm": 2.0}]


def shift_start(member: Member, shift: float, *, wins_ties: bool = False) -> None:
    """Move the weights with which a member has begun round 2, and those that it has trained."""
    inner = member.swarm_member
    state = {name: np.array(values) for name, values in inner.stored.checkpoints.load(1).items()}
    for name, weight in member.model.named_parameters():
        state[name] += shift
        weight.detach().add_(shift)
    while ((start_hash := model_hash(inner.plan.state, state))[0] < 128) != wins_ties:
        state["0.weight"][0, 0] += 0.001
    inner.stored.checkpoints.save(1, state)
    claim_start(member, start_hash)
    inner.stored.store.finish_round(1, "complete", start_hash, b"{}", ())


async def run(prepare, rounds, chunk, federate) -> tuple[list[Member], dict[int, float]]:
    """Prepare three members for round 2; return them, and the mean of each one's result of it."""
    means = {}

    async def before_exchange(member: Member, round: int) -> None:
        if round == 2:
            prepare(member)
        elif round == 3:
            means[member.number] = member.swarm_member.stored.checkpoints.load(2)["0.weight"].mean()

    federate = {**federate, "total_round_num": rounds}
    async with swarm(3, before_exchange=before_exchange, chunk=chunk, federate=federate) as members:
        await all_done(members)
    return members, means


def count_models(members: list[Member], round: int) -> int:
    return len({member.reports[round - 1].model_hash for member in members})


@pytest.mark.parametrize("name", SETTINGS)
async def test_a_member_with_other_weights_takes_the_common_model_in_the_same_round(name):
    def prepare(member: Member) -> None:
        if member.number == 1:
            shift_start(member, 1.0)

    members, means = await run(prepare, 4, *SETTINGS[name])
    assert [count_models(members, round) for round in (2, 3, 4)] == [1, 1, 1]
    assert max(map(abs, means.values())) < 0.2
    for member in members:
        assert {owner.status for owner in member.reports[-1].owners} == {"complete"}


@pytest.mark.parametrize("defence", DEFENCES, ids=str)
async def test_a_poisoned_start_does_not_win_a_tie(defence):
    def prepare(member: Member) -> None:
        is_poisoned = member.number == 1
        shift_start(member, 100.0 if is_poisoned else member.number / 100, wins_ties=is_poisoned)

    _, means = await run(prepare, 3, DELTA, defence)
    assert max(abs(means[2]), abs(means[3])) < 0.2


@pytest.mark.parametrize("defence", DEFENCES, ids=str)
async def test_a_false_base_does_not_get_past_a_defence(defence):
    def prepare(member: Member) -> None:
        if member.number == 1:
            claim_start(member, bytes(32))
            member.model[0].weight.detach().add_(100.0)

    members, means = await run(prepare, 3, DELTA, defence)
    assert count_models(members[1:], 2) == 1
    assert abs(means[2]) < 0.2


@pytest.mark.parametrize("defence", DEFENCES, ids=str)
async def test_a_poisoned_final_model_does_not_win_a_tie(defence):
    async def before_exchange(member: Member, round: int) -> None:
        if round == 2:
            shift_start(member, 100.0 if member.number == 1 else member.number / 100)

    async with swarm(3, before_exchange=before_exchange, chunk=DELTA, federate=defence) as members:
        await all_done(members)
    assert len({member.swarm_member.life.base_hash for member in members}) == 3
    for member in members:
        assert any("No model has a majority" in w.message for w in member.events_of(WarningIssued))

"""A change that has missed its round is in its owner's next update, and never in its model.

A median needs three updates. So if the last site has no samples, the others' changes miss a round.
"""

import pytest
import torch
from torch import nn

from p2pfl_torrent.core.round.carry_over import MOST_SUMMED
from p2pfl_torrent.core.round.uncounted_training import MOST_IDLE_ROUNDS
from tests.peer.sites import REDUCE, STOP, Sites, are_equal

ALL = {0, 1, 2}
TWO = {0, 1}
NOBODY = set()


def zeros(dtype=torch.float32):
    model = nn.Sequential(nn.Linear(64, 64), nn.BatchNorm1d(64)).to(dtype)
    model.scale = nn.Parameter(torch.zeros((), dtype=dtype))
    for parameter in model.parameters():
        nn.init.zeros_(parameter)
    return model


def own_row(weight, round):
    weight[round] += 1


def every_row(weight, round):
    weight += 1


async def run(tmp_path, trainers, *settings, learn=own_row, restart_in=0, model=None):
    """Run a round for each set of sites that train; return the final model's first column."""

    async def train(site, round):
        if round == stops_in:
            return STOP
        if site.number in trainers[round - 1]:
            learn(site.model[0].weight.data, round)
        return None

    def samples(number, round):
        return 10 * (number in trainers[round - 1])

    federate = {"aggregator": "fedmedian", "total_round_num": len(trainers)}
    sites = Sites(tmp_path, 3, REDUCE, {"federate": federate}, *settings)
    for stops_in in filter(None, (restart_in, len(trainers) + 1)):  # noqa: B007 - `train` reads it
        first, *others = await sites.run(model or zeros(), train, samples=samples)
        for other in others:
            assert all(
                are_equal(first.starts[round], other.starts[round]) for round in first.starts
            )
            assert all(are_equal(first.after[round], other.after[round]) for round in first.after)
    return first.final["0.weight"][1 : len(trainers) + 1, 0].tolist()


async def test_it_counts_once(tmp_path):
    assert await run(tmp_path, [TWO, ALL, ALL]) == [1, 1, 1]
    assert not list(tmp_path.glob("*/carried/checkpoints/*"))


@pytest.mark.thorough
@pytest.mark.parametrize("restart_in", [2, 3, 4])
async def test_it_counts_once_after_a_restart_and_a_round_without_samples(tmp_path, restart_in):
    assert await run(tmp_path, [TWO, NOBODY, ALL, ALL], restart_in=restart_in) == [1, 0, 1, 1]


@pytest.mark.thorough
@pytest.mark.parametrize("chunk", [{"delta": True}, {"compression": "topk"}], ids=str)
async def test_it_counts_once_with_a_codec(tmp_path, chunk):
    counted = await run(tmp_path, [TWO, TWO, ALL, ALL], {"chunk": chunk})
    assert counted == pytest.approx([1, 1, 1, 1], abs=0.02)


@pytest.mark.thorough
async def test_it_counts_once_with_16_bits(tmp_path):
    assert await run(tmp_path, [TWO, ALL], model=zeros(torch.bfloat16)) == [1, 1]


@pytest.mark.thorough
@pytest.mark.parametrize(("idle", "kept"), [(MOST_IDLE_ROUNDS, 1), (MOST_IDLE_ROUNDS + 1, 0)])
async def test_an_old_one_is_dropped(tmp_path, idle, kept):
    assert await run(tmp_path, [TWO, *[NOBODY] * idle, ALL]) == [kept, *[0] * idle, 1]


@pytest.mark.thorough
@pytest.mark.parametrize(("learn", "expected"), [(own_row, 1), (every_row, MOST_SUMMED)])
async def test_many_missed_rounds_add_up_unless_they_repeat_a_change(tmp_path, learn, expected):
    trainers = [*[TWO] * (MOST_SUMMED + 2), ALL]
    assert await run(tmp_path, trainers, learn=learn) == [expected] * len(trainers)

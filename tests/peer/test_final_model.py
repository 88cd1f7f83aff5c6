"""When the block ends, the model is the swarm's, or a warning says what it holds."""

import pytest
import torch
from torch import nn

from p2pfl_torrent import PeerStoppedError
from tests.peer.sites import (
    NOISE,
    OVERLAP,
    REDUCE,
    STOP,
    Sites,
    are_equal,
    mean,
    no_linger,
    nudge,
    stopping_in,
    weights,
)
from tests.peer.swarms import TEST_TIMEOUT

TEN_ROUNDS = {"federate": {"total_round_num": 10}}
IMPATIENT = {"federate": {"wait_timeout": 0}}


def linear():
    torch.manual_seed(0)
    return nn.Linear(64, 100)


@pytest.mark.thorough
@pytest.mark.parametrize("settings", [{}, OVERLAP, REDUCE], ids=["swarm", "overlap", "reduce"])
async def test_sites_that_stop_early_have_the_last_average(tmp_path, settings):
    sites = Sites(tmp_path, 3, TEN_ROUNDS, settings)

    results = await sites.run(linear(), stopping_in(3))

    sent = [site.after[2] if settings is OVERLAP else site.trained[2] for site in results]
    for site in results:
        assert are_equal(site.final, results[0].final)
        torch.testing.assert_close(site.final, mean(sent, [1, 1, 1]), check_dtype=False)
    assert sites.warnings == []


async def test_training_after_the_last_exchange_is_kept_with_a_warning(tmp_path):
    sites = Sites(tmp_path, 2, TEN_ROUNDS)

    one, other = await sites.run(linear(), stopping_in(2, after_training=True))

    assert not are_equal(one.final, other.final)
    assert len(sites.warned("The model was changed after the last exchange")) == 2


@pytest.mark.parametrize("settings", [{}, OVERLAP], ids=["plain", "overlap"])
async def test_with_noise_the_model_ends_without_what_epsilon_does_not_cover(tmp_path, settings):
    sites = Sites(tmp_path, 2, TEN_ROUNDS, NOISE, settings)

    one, other = await sites.run(linear(), stopping_in(2, after_training=True))

    assert are_equal(one.final, other.final)
    assert len(sites.warned("Epsilon does not cover that")) == 2


async def test_with_noise_a_block_that_fails_leaves_no_private_training_in_the_model(tmp_path):
    async def fail(site, round):
        await nudge(site, round)
        raise ZeroDivisionError

    sites = Sites(tmp_path, 2, NOISE)

    with pytest.RaisesGroup(ZeroDivisionError, flatten_subgroups=True, allow_unwrapped=True):
        await sites.run(linear(), lambda s, r: fail(s, r) if s.number else nudge_and_wait(s, r))

    assert are_equal(sites.running[1].final, weights(linear()))


async def nudge_and_wait(site, round):
    await nudge(site, round)
    await site.has_left.wait()


def alone_in_round_2(sites):
    async def train(site, round):
        if round == 2 and site.number:
            return STOP
        await nudge(site, round)
        if round == 2:
            await sites.running[1].has_left.wait()
        return None

    return train


async def test_a_last_round_alone_is_an_error_and_more_rounds_mend_it(tmp_path):
    sites = Sites(tmp_path, 2, IMPATIENT)

    with pytest.RaisesGroup(pytest.RaisesExc(PeerStoppedError, match="by two or more")):
        await sites.run(linear(), alone_in_round_2(sites))

    stayed = sites.running[0]
    assert are_equal(stayed.final, stayed.trained[2])
    longer = {"federate": {"total_round_num": 4, "wait_timeout": TEST_TIMEOUT}}
    one, other = await sites.run(linear(), changes=lambda _: longer)
    assert are_equal(one.final, other.final)
    assert len(one.reports[4].counted) == 2


async def test_with_noise_a_solo_round_puts_the_start_weights_back(tmp_path):
    sites = Sites(tmp_path, 2, {"federate": {"wait_timeout": 0, "total_round_num": 3}}, NOISE)
    train = alone_in_round_2(sites)

    async def until_solo(site, round):
        return STOP if 2 in site.reports else await train(site, round)

    stayed, left = await sites.run(linear(), until_solo)

    assert stayed.reports[2].solo
    assert are_equal(stayed.after[2], stayed.starts[2])
    assert are_equal(stayed.final, left.final)


@pytest.mark.thorough
async def test_a_last_round_without_an_average_leaves_the_common_model(tmp_path):
    sites = Sites(tmp_path, 3, REDUCE, {"federate": {"aggregator": "fedmedian"}})

    first, *_ = await sites.run(linear(), samples=lambda number, round: 10 * (number < 2))

    assert are_equal(first.final, first.starts[1])
    cause = "had no update, as with num_samples 0 or after a restart, and fedmedian needs 3"
    assert sites.warned(cause)


async def test_with_overlap_the_scores_are_those_of_the_aggregate(tmp_path):
    sites = Sites(tmp_path, 2, OVERLAP, {"federate": {"total_round_num": 3}})

    def evaluate(model):
        return {"loss": float(model.weight.detach().sum())}

    one, other = await sites.run(linear(), options=lambda site: {"evaluate": evaluate})

    assert one.reports[2].round == 1
    assert one.reports[2].loss_after == other.reports[2].loss_after
    assert not are_equal(one.after[2], other.after[2])


def with_batch_norm():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))


@pytest.mark.thorough
async def test_a_finished_site_that_is_started_again_recomputes_its_statistics(tmp_path):
    settings = {"chunk": {"norm_policy": "recalibrate"}}
    sites, batches = Sites(tmp_path, 2, settings), [5 * torch.randn(16, 8)]

    first, _ = await sites.run(with_batch_norm(), options=lambda _: {"calibration": batches})
    [again] = await sites.run(
        with_batch_norm(), only=[0], changes=no_linger, options=lambda _: {"calibration": batches}
    )

    assert are_equal(again.final, first.final)
    assert not sites.warned("not restored")


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("chunk", "name"),
    [({"norm_policy": "local"}, "1.running_var"), ({"exclude": ["2.*"]}, "2.bias")],
)
async def test_a_restart_names_the_tensors_that_it_cannot_restore(tmp_path, chunk, name):
    sites = Sites(tmp_path, 2, {"chunk": chunk})
    await sites.run(with_batch_norm())
    assert sites.warnings == []

    await sites.run(with_batch_norm(), only=[0], changes=no_linger)

    [warning] = sites.warned("not restored")
    assert name in warning

"""Ways to spread a model over ranks with GPUs: each is exchanged, or refused truly."""

import gc
import queue
import threading
import warnings
import weakref
from datetime import timedelta
from unittest.mock import Mock, patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, FullyShardedDataParallel, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

from p2pfl_torrent import ConfigError, DistributedPeer, Peer, PeerConfig, UpdateError
from p2pfl_torrent.learning.ranks import rank_group
from tests.gpu.processes import alone, gpu, in_ranks, is_pretended, needs_the_device
from tests.peer.sites import mean, weights

pytestmark = [needs_the_device, pytest.mark.slow]


def network(seed=0):
    torch.manual_seed(0)
    frozen = nn.Linear(8, 8).requires_grad_(False)
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 8), nn.LayerNorm(8), frozen)
    nn.init.normal_(model[3].weight)
    model.register_buffer("mask", torch.ones(3))
    return model


def mesh(*shape):
    return init_device_mesh(gpu().type, shape, mesh_dim_names=("data", "tensor")[: len(shape)])


def split(model, over):
    return parallelize_module(model, over, {"0": ColwiseParallel(), "2": RowwiseParallel()})


def in_two_dimensions(model):
    """The plan does not name the norm, so its mesh lacks rank 0 at half of the ranks."""
    both = mesh(2, 2)
    return fully_shard(split(model, both["tensor"]), mesh=both["data"])


def offloaded(model):
    return fully_shard(model, mesh=mesh(2), offload_policy=CPUOffloadPolicy(pin_memory=False))


LAYOUTS = {  # the number of ranks, and how the model is spread
    "replicas": (2, lambda model: model),
    "ddp": (2, DistributedDataParallel),
    "fsdp2": (2, lambda model: fully_shard(model, mesh=mesh(2))),
    "fsdp2 with offload": (2, offloaded),
    "hsdp": (4, lambda model: fully_shard(model, mesh=mesh(2, 2))),
    "tensor parallel": (2, lambda model: split(model, mesh(2))),
    "tensor parallel twice": (4, lambda model: split(model, mesh(2, 2)["tensor"])),
    "fsdp2 and tensor parallel": (4, in_two_dimensions),
}


def whole(model):
    tensors = {name.removeprefix("module."): t.to(gpu()) for name, t in model.state_dict().items()}
    return {
        n: (t.full_tensor() if hasattr(t, "placements") else t).cpu() for n, t in tensors.items()
    }


def other_site(config, trained, model=None, **options):
    """Start a swarm with a site on the CPU, and return the configuration to join it."""
    model, addresses = model or network(seed=1), queue.Queue()

    def run():
        with Peer(config, model, on_address=addresses.put, **options) as peer:
            for _ in peer.rounds():
                model.load_state_dict(trained)
                peer.exchange(1)

    threading.Thread(target=run, daemon=True).start()
    return config.with_values(network__bootstrap=[addresses.get()])


def train_beside_a_plain_site(layout):
    theirs = weights(network(seed=2))
    config = PeerConfig().with_values(
        federate__mode="auto",
        federate__client_num=2,
        federate__total_round_num=1,
        chunk__compression="none",
    )
    config = config if dist.get_rank() else other_site(config, theirs)
    model = LAYOUTS[layout][1](network().to(gpu()))
    with DistributedPeer(config, model) as peer:
        torch.testing.assert_close(whole(model), weights(network(seed=1)), rtol=0, atol=0)
        model(torch.eye(8).to(gpu())).square().mean().backward()
        with torch.no_grad():
            for parameter in (each for each in model.parameters() if each.requires_grad):
                parameter -= parameter.grad
        expected = mean([whole(model), theirs], [3, 1])
        peer.exchange(3)
        torch.testing.assert_close(whole(model), expected, check_dtype=False, rtol=0, atol=1e-6)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_rank_gets_the_start_weights_and_the_average(layout):
    in_ranks(LAYOUTS[layout][0], train_beside_a_plain_site, layout)


def with_every_option():
    if is_pretended():
        from tests.gpu.pretended import missing_dtypes

        missing_dtypes.add(torch.float64)
    model = fully_shard(network().append(nn.BatchNorm1d(8)).to(gpu()), mesh=mesh(2))
    optimizer, x = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9), torch.eye(8)
    config = PeerConfig().with_values(
        federate__client_num=2, federate__total_round_num=1, chunk__norm_policy="recalibrate"
    )
    theirs = network().append(nn.BatchNorm1d(8))
    if not dist.get_rank():
        config = other_site(config, weights(theirs), theirs, calibration=[x])

    @torch.no_grad()
    def evaluate(model):
        return {"loss": model.eval()(x.to(gpu())).square().mean()}

    options = {"optimizer": optimizer, "calibration": [x], "evaluate": evaluate}
    with DistributedPeer(config.with_values(federate__on_merge="reset"), model, **options) as peer:
        model(x.to(gpu()))[0].sum().backward()
        optimizer.step()
        report = peer.exchange(1)
    assert not optimizer.state
    assert model[5].num_batches_tracked.item() == 1
    assert report.loss_after == pytest.approx(evaluate(model)["loss"].item())
    assert report.loss_after != report.loss_before


def test_evaluate_recalibrate_and_reset_reach_every_rank_without_float64():
    in_ranks(2, with_every_option)


def own_experts():
    model = network().to(gpu())
    nn.init.constant_(model[2].weight, dist.get_rank())
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ["2.weight"])
    model = DistributedDataParallel(model)
    with pytest.raises(ConfigError, match=r"different values in 2\.weight, and"):
        DistributedPeer(alone(), model)
    with DistributedPeer(alone(chunk__exclude=["2.weight"]), model) as peer:
        peer.exchange(1)
    assert (model.module[2].weight.cpu() == dist.get_rank()).all()


def test_experts_of_a_rank_are_refused_by_name_or_kept():
    in_ranks(2, own_experts)


def shards_under_ddp():
    from torch.distributed.tensor.parallel.ddp import _pre_dp_module_transform

    both = init_device_mesh("cpu", (1, 2), mesh_dim_names=("data", "tensor"))
    shards, by_hand = split(network(), both["tensor"]), network(seed=dist.get_rank())
    _pre_dp_module_transform(shards)
    for model in (shards, DistributedDataParallel(by_hand, process_group=both["data"].get_group())):
        with pytest.raises(ConfigError, match=r"different values in 0\.weight, "):
            DistributedPeer(alone(), model)


def test_plain_shards_under_ddp_are_refused_before_they_are_overwritten():
    in_ranks(2, shards_under_ddp, backend="gloo")


def with_different_seeds(layout):
    model = LAYOUTS[layout][1](network(seed=dist.get_rank()).to(gpu()))
    if layout == "ddp":  # as if only rank 0 had loaded a checkpoint
        nn.init.constant_(model.module[0].weight, dist.get_rank())
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        with DistributedPeer(alone(), model) as peer:
            for _ in peer.rounds():
                peer.exchange(1)
    return whole(model)["0.weight"].tolist(), " ".join(str(each.message) for each in caught)


@pytest.mark.first_level
@pytest.mark.parametrize("layout", ["replicas", "ddp", "hsdp"])
def test_joining_makes_copies_equal_and_names_those_that_differed(layout):
    (first, warned), *others = in_ranks(LAYOUTS[layout][0], with_different_seeds, layout)
    assert all(values == first for values, _ in others)
    assert "start with different values in 0.weight" in warned


def drifting_apart(layout):
    model = LAYOUTS[layout][1](network().to(gpu()))
    values = model[2].weight.detach()
    values = values.to_local() if hasattr(values, "placements") else values
    with DistributedPeer(alone(), model) as peer:
        values *= 1 + 2e-7 * dist.get_rank()
        peer.exchange(1)  # rounding is no difference
        values += dist.get_rank()
        with pytest.raises(ConfigError, match=r"different values in 2\.weight, and"):
            peer.exchange(1)


@pytest.mark.parametrize("layout", ["replicas", "hsdp", "tensor parallel twice"])
def test_copies_that_come_to_differ_are_refused_before_the_update_leaves(layout):
    in_ranks(LAYOUTS[layout][0], drifting_apart, layout)


def changes_at_one_rank():
    model = network().append(nn.BatchNorm1d(8)).to(gpu())
    model = fully_shard(model, mesh=mesh(2))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        with DistributedPeer(alone(federate__mode="auto"), model) as peer:
            if dist.get_rank():
                model.mask.add_(1)
                model[5].running_mean.add_(1)
            peer.exchange(1)
            if dist.get_rank():
                model[4].weight.data.to_local().mul_(0.99)
            with pytest.raises(UpdateError, match=r"has trained or changed 4\.weight, but"):
                peer.exchange(1)
    return " ".join(str(each.message) for each in caught)


def test_what_changes_at_any_rank_is_read_from_the_real_model():
    warned = in_ranks(2, changes_at_one_rank)[0]
    assert "different values in the buffers mask, and" in warned


def momentum_after_a_reset():
    from torch.distributed.optim import ZeroRedundancyOptimizer

    config = PeerConfig().with_values(
        federate__client_num=2, federate__total_round_num=1, federate__on_merge="keep"
    )
    model = DistributedDataParallel(network())
    trained = [each for each in model.parameters() if each.requires_grad]
    optimizer = ZeroRedundancyOptimizer(trained, torch.optim.SGD, lr=0.1, momentum=0.9)
    config = config if dist.get_rank() else other_site(config, weights(network()))

    def step(factor):
        before = weights(model)
        optimizer.zero_grad()
        (factor * model(torch.eye(8)).square().sum()).backward()
        optimizer.step()
        return max((before[name] - now).abs().max().item() for name, now in weights(model).items())

    resetting = config.with_values(federate__on_merge="reset")
    with DistributedPeer(resetting, model, optimizer=optimizer) as peer:
        assert step(1) > 0
        peer.exchange(1)
        return step(0)


def test_reset_reaches_the_optimizer_inside_zero():
    assert in_ranks(2, momentum_after_a_reset, backend="gloo") == [0, 0]


def fsdp1():
    for keeps_names in (False, True):
        inner = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))
        wrapper = FullyShardedDataParallel(
            inner, device_id=torch.device("cpu"), use_orig_params=keeps_names
        )
        for model in (wrapper, inner):  # Lightning gives its callbacks the inner one
            with pytest.raises(ConfigError, match="sharded by FSDP1"):
                DistributedPeer(alone(), model)


def test_fsdp1_is_refused_by_its_name():
    in_ranks(2, fsdp1, backend="gloo")


def after_a_restart():
    """The job's store still has the keys of an attempt that died while its ranks connected."""
    store = dist.PrefixStore("p2pfl-torrent", dist.distributed_c10d._get_default_store())
    if dist.get_rank():
        store.set("hello/1", "dead")
        store.wait(["welcome/dead"])  # rank 0 has answered the dead process
    for _ in range(2):  # the second group finds all keys of the first
        with DistributedPeer(alone(), network()) as peer:
            peer.exchange(1)


def test_ranks_connect_despite_old_keys():
    in_ranks(2, after_a_restart)


def time_limits_of_collectives():
    connected, store = rank_group.connect_ranks()
    group = Mock(wraps=connected)
    with patch.object(rank_group, "connect_ranks", lambda: (group, store)):
        with DistributedPeer(alone(), network()) as peer:
            peer.exchange(1)
    return [options.timeout for _, (_, options), _ in group.method_calls]


def test_ranks_wait_for_each_other_far_longer_than_they_may_take_to_connect():
    for limits in in_ranks(2, time_limits_of_collectives):
        assert min(limits) > timedelta(days=30)


def pipeline_stages():
    with pytest.raises(ConfigError, match="Pipeline stages"):
        DistributedPeer(alone(), nn.Linear(8, 8 + dist.get_rank()))


def test_pipeline_stages_are_refused():
    in_ranks(2, pipeline_stages)


def ended_peer():
    torch.optim.SGD([torch.ones(1)])  # the first one imports modules, and that leaves cycles
    gc.disable()
    model = nn.Linear(8, 2).to(gpu())
    optimizer = torch.optim.Adam(model.parameters())
    references = weakref.ref(optimizer), weakref.ref(model)
    with DistributedPeer(alone(federate__on_merge="reset"), model, optimizer=optimizer) as peer:
        for _ in peer.rounds():
            peer.exchange(1)
    del model, optimizer
    assert references[0]() is None
    del peer
    assert references[1]() is None


def test_no_rank_needs_the_collector_to_free_an_ended_training():
    in_ranks(2, ended_peer)


def train_through_master_weights(is_passed):
    config = PeerConfig().with_values(
        federate__client_num=2, federate__total_round_num=1, chunk__compression="none"
    )
    theirs = weights(network(seed=2).bfloat16())
    if not dist.get_rank():
        config = other_site(config, theirs, network().bfloat16())
    model = network().bfloat16()
    trained = [each for each in model.parameters() if each.requires_grad]
    masters = [each.detach().float() for each in trained]
    optimizer = torch.optim.SGD(masters, lr=1)
    with DistributedPeer(config, model, optimizer=optimizer if is_passed else None) as peer:
        before = trained[0].clone()
        peer.exchange(1)
    assert not trained[0].equal(before)
    torch.testing.assert_close(masters, trained, check_dtype=False, rtol=0, atol=0)


@pytest.mark.parametrize("is_passed", [False, True])
def test_the_master_weights_of_every_rank_get_the_average(is_passed):
    in_ranks(2, train_through_master_weights, is_passed)

"""Copies between the GPU and the host keep every bit, seldom wait, and need little memory."""

from functools import partial

import pytest
import torch
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer, DistributedPeer, GradientStats, Scaffold, attach, join
from p2pfl_torrent.learning import device_copies
from p2pfl_torrent.learning.device_copies import DeviceCopies, read_tensors
from p2pfl_torrent.learning.state import describe, load_arrays, to_arrays
from tests.gpu.processes import (
    alone,
    at_sites,
    counted_waits,
    gpu,
    in_process,
    in_ranks,
    needs_the_device,
    require_cuda,
    swarm_arguments,
)

pytestmark = [needs_the_device, pytest.mark.slow]


def odd_tensors():
    torch.manual_seed(0)
    values = torch.randn(6, 5, 7, 9)
    return [
        values,
        values.to(memory_format=torch.channels_last),
        values.view(30, 63).t(),
        values.view(1, 1, -1),
        values.flatten()[:7].bfloat16(),
        values.flatten()[:3] > 0,
        values.double(),
        torch.tensor(2**60 + 1),
        torch.empty(0, 3),
    ]


def there_and_back(buffer_bytes):
    device_copies.BUFFER_BYTES = buffer_bytes
    device_copies.PIECE_BYTES = buffer_bytes // 4
    originals = odd_tensors()
    targets = [torch.empty_like(each, device=gpu()) for each in originals]
    with DeviceCopies() as copies:
        for target, original in zip(targets, originals, strict=True):
            source = original.clone()
            copies.add(target, source)
            source.zero_()
    torch.testing.assert_close([each.cpu() for each in targets], originals, rtol=0, atol=0)
    mixed = [*targets, originals[0], targets[0][1:, ::2]]
    expected = [*originals, originals[0], originals[0][1:, ::2]]
    for number, values in read_tensors(enumerate(mixed)):
        torch.testing.assert_close(values, expected[number], rtol=0, atol=0)
    assert number == len(mixed) - 1


@pytest.mark.parametrize("buffer_bytes", [1 << 10, 1 << 20])
def test_tensors_of_any_shape_and_layout_keep_their_bits(buffer_bytes):
    in_process(there_and_back, buffer_bytes)


def layers(count):
    torch.manual_seed(0)
    model = nn.Sequential()
    for _ in range(count):
        frozen = nn.Linear(64, 64).requires_grad_(False)
        model.extend([frozen, nn.Linear(64, 64), nn.BatchNorm1d(64)])
    return model.to(gpu())


def waits_of_a_round(peer, model, optimizer):
    """Return the waits in the steps, and those in the exchange, of the last round but one."""
    x, counts = torch.randn(8, 64).to(gpu()), []
    for _ in peer.rounds():
        with counted_waits() as in_steps:
            for _ in range(3):
                optimizer.zero_grad()
                model(x).sin().mean().backward()
                optimizer.step()
        with counted_waits() as in_exchange:
            peer.exchange(8)
        counts.append((in_steps, in_exchange))
    return counts[-2]


SETTINGS = {
    "defaults": {},
    "drift": {"federate__drift_correction": "on"},
    "adam": {"federate__adam_correction": "on"},
    "scaffold": {"federate__aggregator": "scaffold"},
    "fisher": {"federate__mode": "swarm", "chunk__importance_method": "fisher"},
}


def waits_at_a_site(setting, count):
    model, options = layers(count), SETTINGS[setting].copy()
    kind = torch.optim.SGD if setting == "scaffold" else torch.optim.Adam
    optimizer = options["optimizer"] = kind(model.parameters(), lr=1e-3)
    if setting == "scaffold":
        options["controls"] = Scaffold(model, optimizer)
    if setting == "fisher":
        options["gradients"] = GradientStats(model, optimizer)
    with join(model, **swarm_arguments(), peers=2, rounds=4, **options) as peer:
        return waits_of_a_round(peer, model, optimizer)


@pytest.mark.parametrize("setting", SETTINGS)
def test_no_step_waits_and_an_exchange_waits_as_often_for_many_tensors_as_for_few(setting):
    _, few = at_sites(2, waits_at_a_site, setting, 1)[0]
    in_steps, many = at_sites(2, waits_at_a_site, setting, 4)[0]
    assert in_steps == []
    assert 0 < len(many) == len(few), many


def waits_at_a_rank(is_sharded):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    counts = []
    for count in (1, 4):
        model = layers(count)
        if is_sharded:
            fully_shard(model, mesh=init_device_mesh(gpu().type, (2,)))
        config = alone(federate__mode="auto", federate__total_round_num=3)
        with DistributedPeer(config, model) as peer:
            optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
            counts.append(waits_of_a_round(peer, model, optimizer)[1])
    return counts


@pytest.mark.parametrize("is_sharded", [False, True])
def test_ranks_wait_as_often_for_many_tensors_as_for_few(is_sharded):
    for few, many in in_ranks(2, waits_at_a_rank, is_sharded):
        assert 0 < len(many) == len(few), many


def losses_on_two_devices():
    site = attach(nn.Linear(2, 2), num_samples=1, total_steps=2, config=alone(), rounds=1)
    site.step(torch.tensor(1.0))
    site.step(torch.tensor(3.0).to(gpu()))
    return site.reports[0].metrics["loss"]


def test_a_loss_may_move_to_the_gpu_within_a_round():
    assert in_process(losses_on_two_devices) == 2


def added_memory():
    """Return the most bytes of the GPU that a read and a write of 200 MB need beside the model."""
    model = nn.Sequential(nn.Conv2d(2048, 2048, 3), nn.Linear(4096, 4096))
    model.to(gpu(), memory_format=torch.channels_last)
    spec = describe(model)
    torch.cuda.reset_peak_memory_stats()
    load_arrays(model, spec, to_arrays(model, spec))
    return torch.cuda.max_memory_allocated() - torch.cuda.memory_allocated()


def test_copies_need_the_memory_of_one_piece():
    require_cuda()
    assert in_process(added_memory) <= device_copies.PIECE_BYTES


async def scores_beside_a_busy_stream():
    model = nn.Linear(1, 1, bias=False).to(gpu())
    nn.init.zeros_(model.weight)
    stream = torch.cuda.Stream()
    scores = []
    async with AsyncPeer(alone(), model, evaluate=lambda m: {"loss": m.weight.item()}) as peer:
        async for _ in peer.rounds():
            with torch.cuda.stream(stream):
                torch.cuda._sleep(500_000_000)  # cycles
                model.weight.data += 1
                scores.append((await peer.exchange(1)).loss_before)
    return scores


def test_the_threads_of_an_async_peer_wait_for_the_stream_of_the_program():
    require_cuda()
    assert in_process(partial(trio.run, scores_beside_a_busy_stream)) == [1, 2]

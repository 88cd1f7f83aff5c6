"""An ended peer keeps no optimizer alive, and its model goes with it, without the collector."""

import gc
import weakref
from contextlib import suppress

import pytest
import torch
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer, GradientStats, Peer, PeerConfig, Scaffold, attach, join

ALONE = {"federate__client_num": 1, "federate__total_round_num": 2, "bittorrent__enable": False}


@pytest.fixture(autouse=True)
def _without_collector():
    torch.optim.SGD([torch.ones(1)])  # the first one imports modules, and that leaves cycles
    gc.disable()
    yield
    gc.enable()


def step(model, optimizer):
    model(torch.ones(4, 8)).sum().backward()
    optimizer.step()


def run_rounds(peer, model, optimizer, *, fails=False):
    with suppress(ZeroDivisionError), peer:
        for _ in peer.rounds():
            step(model, optimizer)
            peer.exchange(4)
            if fails:
                raise ZeroDivisionError
    assert peer.model is model
    return peer


def with_join(model, optimizer):
    def evaluate(_):
        return {"rate": optimizer.param_groups[0]["lr"]}

    options = {"optimizer": optimizer, "evaluate": evaluate, "federate__on_merge": "reset"}
    return run_rounds(join(model, **options, **ALONE), model, optimizer)


def with_an_error(model, optimizer):
    return run_rounds(join(model, optimizer=optimizer, **ALONE), model, optimizer, fails=True)


def with_hooks(model, optimizer):
    keys = {"federate__aggregator": "scaffold", "chunk__importance_method": "fisher"}
    hooks = {"controls": Scaffold(model, optimizer), "gradients": GradientStats(model, optimizer)}
    peer = Peer(PeerConfig().with_values(**ALONE, **keys), model, **hooks)
    return run_rounds(peer, model, optimizer)


def with_attach(model, optimizer):
    site = attach(model, num_samples=4, optimizer=optimizer, **ALONE)
    while not site.is_finished:
        step(model, optimizer)
        site.step()
    return site


def with_trio(model, optimizer):
    peer = AsyncPeer(PeerConfig().with_values(**ALONE), model, optimizer=optimizer)
    trio.run(run_async_rounds, peer)
    return peer


async def run_async_rounds(peer):
    async with peer:
        async for _ in peer.rounds():
            await peer.exchange(4)


def with_an_error_in_trio(model, optimizer):
    async def fail(peer):
        with suppress(ZeroDivisionError):
            async with peer:
                raise ZeroDivisionError

    peer = AsyncPeer(PeerConfig().with_values(**ALONE), model, optimizer=optimizer)
    trio.run(fail, peer)
    return peer


@pytest.mark.parametrize(
    "train", [with_join, with_an_error, with_hooks, with_attach, with_trio, with_an_error_in_trio]
)
def test_nothing_of_the_training_stays(train):
    model = nn.Linear(8, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    references = {"optimizer": weakref.ref(optimizer), "weight": weakref.ref(model.weight)}

    ended = train(model, optimizer)

    del model, optimizer
    assert references["optimizer"]() is None
    del ended
    assert references["weight"]() is None

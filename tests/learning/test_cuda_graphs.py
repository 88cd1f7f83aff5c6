"""A peer frees no memory on which a CUDA graph replays. Capturing is imitated on the CPU."""

import copy
from contextlib import closing, contextmanager

import pytest
import torch
from torch import nn, optim

from p2pfl_torrent import GradientStats, P2PFLWarning, Peer, PeerConfig, Scaffold
from p2pfl_torrent.learning.optimizer_reset import KNOWN, reset_optimizers
from p2pfl_torrent.learning.program_watch import ProgramWatch
from tests.peer.sites import Sites

ALONE = {"federate__client_num": 1, "federate__total_round_num": 1, "bittorrent__enable": False}


@pytest.fixture
def capturing(monkeypatch):
    """Pretends that CUDA is in use, and returns a context in which a graph is captured."""
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: False)

    @contextmanager
    def capture():
        with monkeypatch.context() as patch:
            patch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
            yield

    return capture


def train(model, optimizer, steps=3):
    for step in range(steps):
        optimizer.zero_grad()
        model(torch.arange(8.0).view(2, 4) - step).square().sum().backward()
        optimizer.step()


def addresses(optimizer):
    return [value.data_ptr() for state in optimizer.state.values() for value in state.values()]


@pytest.mark.parametrize("name", [name for name in sorted(KNOWN) if hasattr(optim, name)])
def test_a_reset_in_place_equals_a_new_optimizer(name, capturing):
    options = {"lr": 1e-3} | ({"momentum": 0.9} if name in ("SGD", "RMSprop") else {})
    model = nn.Linear(4, 2, bias=False)
    optimizer = getattr(optim, name)(model.parameters(), **options)
    train(model, optimizer)
    before = addresses(optimizer)

    reset_optimizers(optimizer)

    assert addresses(optimizer) == before != []
    twin = copy.deepcopy(model)
    train(twin, getattr(optim, name)(twin.parameters(), **options))
    train(model, optimizer)
    assert torch.equal(model.weight, twin.weight)


class OwnAdam(optim.Adam):
    """Its state may have anything."""


@pytest.mark.parametrize("is_captured", [False, True])
async def test_an_unknown_optimizer_in_a_graph_keeps_its_state(is_captured, capturing, tmp_path):
    optimizers = {}

    def options(site):
        optimizers[site.number] = OwnAdam(site.model.parameters())
        return {"optimizer": optimizers[site.number]}

    async def step(site, round):
        train(site.model, optimizers[site.number])
        if is_captured:
            with capturing():
                train(site.model, optimizers[site.number])

    sites = Sites(tmp_path, 2, {"federate": {"on_merge": "reset"}})
    await sites.run(nn.Linear(4, 2), step, options=options)

    assert len(sites.warned("a CUDA graph may replay the steps of OwnAdam")) == 2 * is_captured
    assert bool(optimizers[0].state) == is_captured


def test_scaffold_stays_out_of_a_graph_and_says_so(capturing):
    model = nn.Linear(4, 2)
    optimizer = optim.SGD(model.parameters(), lr=1e-3)
    config = PeerConfig().with_values(**ALONE, federate__aggregator="scaffold")
    with Peer(config, model, controls=Scaffold(model, optimizer)) as peer:
        with capturing():
            train(model, optimizer)
        with pytest.warns(P2PFLWarning, match="out of CUDA graphs"):
            peer.exchange(1)


def test_a_captured_step_is_not_watched_since_that_may_read_values(capturing):
    model = nn.Linear(4, 2)
    optimizer = optim.SGD(model.parameters(), lr=1e-3)
    with closing(ProgramWatch(model)) as watch:
        with capturing():
            train(model, optimizer)
        assert not watch.stepped
        train(model, optimizer)
        assert watch.stepped == [optimizer]


def test_gradient_stats_stay_out_of_a_graph(capturing):
    model = nn.Linear(4, 2)
    optimizer = optim.SGD(model.parameters(), lr=1e-3)
    config = PeerConfig().with_values(**ALONE, chunk__importance_method="fisher")
    stats = GradientStats(model, optimizer)
    with Peer(config, model, gradients=stats):
        with capturing():
            train(model, optimizer)
        assert not stats._has_gradients
        train(model, optimizer)
        assert stats._has_gradients

"""SCAFFOLD with real peers: the paper's results, and control variates that survive a restart."""

from pathlib import Path

import numpy as np
import pytest
import torch
import trio
from torch import nn
from trio.testing import MockClock

from p2pfl_torrent import AsyncPeer, ConfigError, PeerConfig, RoundReport, Scaffold
from p2pfl_torrent.learning.state import describe, to_arrays
from p2pfl_torrent.peer.peer_runner import PeerRunner

SIZE, LR, ROUNDS = 600, 0.1, 3
STEPS = (1, 4, 7)
SAMPLES = (10, 30, 20)


class Member:
    """A peer whose training moves all weights towards its own index."""

    def __init__(self, index: int, bootstrap: list[str], state_dir: Path | None = None) -> None:
        self.index = index
        self.model = nn.Linear(SIZE, 1, bias=False).double()
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=LR)
        self.peer = AsyncPeer(
            config(bootstrap, state_dir),
            self.model,
            controls=Scaffold(self.model, self.optimizer),
        )
        self.reports: list[RoundReport] = []

    async def take_part(self, rounds: int = ROUNDS) -> None:
        async with self.peer as peer:
            for _ in range(rounds):
                for _ in range(STEPS[self.index]):
                    self.optimizer.zero_grad()
                    loss = (self.model.weight - float(self.index)).pow(2).sum() / 2
                    loss.backward()  # type: ignore[no-untyped-call]
                    self.optimizer.step()
                self.reports.append(await peer.exchange(num_samples=SAMPLES[self.index]))


def config(bootstrap: list[str], state_dir: Path | None) -> PeerConfig:
    return PeerConfig.from_mapping(
        {
            "federate": {
                "mode": "swarm",
                "client_num": 3,
                "total_round_num": ROUNDS,
                "aggregator": "scaffold",
                "join_timeout": 120,
            },
            "chunk": {"num_chunks": 6, "block_size": 1024},
            "network": {"bootstrap": bootstrap},
            "storage": {"state_dir": "" if state_dir is None else str(state_dir)},
        }
    )


async def run_members(state_dir: Path | None = None, rounds: int = ROUNDS) -> list[Member]:
    torch.manual_seed(0)
    members = [Member(0, [], state_dir)]
    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(members[0].take_part, rounds)
            while not members[0].peer.addrs:
                await trio.lowlevel.checkpoint()
            for index in (1, 2):
                members.append(Member(index, [members[0].peer.addrs[0]]))
                nursery.start_soon(members[-1].take_part, rounds)
    return members


@pytest.mark.thorough
async def test_the_result_is_that_of_the_papers_equations() -> None:
    torch.manual_seed(0)
    x = nn.Linear(SIZE, 1, bias=False).double().weight.detach().numpy().copy()
    members = await run_members()
    for round in range(ROUNDS):
        assert len({member.reports[round].model_hash for member in members}) == 1
    c, own = np.zeros_like(x), [np.zeros_like(x) for _ in STEPS]
    shares = np.array(SAMPLES) / sum(SAMPLES)
    for _ in range(ROUNDS):
        trained, fresh = [], []
        for index, steps in enumerate(STEPS):
            y = x.copy()
            for _ in range(steps):
                y -= LR * (y - index - own[index] + c)
            trained.append(y)
            fresh.append(own[index] - c + (x - y) / (steps * LR))
        x = sum(share * y for share, y in zip(shares, trained, strict=True))
        c = sum(share * new for share, new in zip(shares, fresh, strict=True))
        own = fresh
    for member in members:
        np.testing.assert_allclose(member.model.weight.detach().numpy(), x, rtol=1e-10)


@pytest.mark.thorough
async def test_a_restarted_peer_continues_with_its_control_variates(
    tmp_path: Path, clock: MockClock
) -> None:
    await run_members(tmp_path, rounds=1)
    clock.rate = 1000.0  # without the other members, it waits for them first
    model = nn.Linear(SIZE, 1, bias=False).double()
    spec = describe(model)
    async with PeerRunner(config([], tmp_path), spec, to_arrays(model, spec)).run() as member:
        assert member.round == 2
        start = member.start_weights()
        first = member.stored.checkpoints.load(0)["weight"]
    # After one uncorrected step, the control variate is the gradient at the start.
    own_control = np.asarray(start["weight:c:own"], np.float64)
    np.testing.assert_allclose(own_control, np.asarray(first, np.float64), rtol=1e-9)
    assert start["weight:c"].shape == (1, SIZE)
    assert not np.allclose(np.asarray(start["weight:c"], np.float64), own_control)


@pytest.mark.parametrize("aggregator", ["scaffold", "fedavg"])
def test_controls_are_required_by_scaffold_only(aggregator: str) -> None:
    model = nn.Linear(4, 4)
    controls = Scaffold(model, torch.optim.SGD(model.parameters(), lr=0.1))
    settings = PeerConfig.from_mapping({"federate": {"aggregator": aggregator}})
    with pytest.raises(ConfigError, match=f"aggregator is {aggregator}: with scaffold, and only"):
        AsyncPeer(settings, model, controls=None if aggregator == "scaffold" else controls)

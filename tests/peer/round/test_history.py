"""Gradient history survives a restart."""

from pathlib import Path

import pytest
import torch
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer, GradientStats, PeerConfig
from p2pfl_torrent.core.model.importance import GradientMoments
from p2pfl_torrent.peer.member.importance_scorer import GradientHistory

SWARM = b"s" * 32
HISTORY = {
    1: [GradientMoments(3, 0.1, -0.2, 0.3), GradientMoments(0, 0, 0, 0)],
    2: [GradientMoments(1, 2, 3, 4)] * 2,
}


def test_a_saved_history_is_loaded_unchanged(tmp_path: Path) -> None:
    assert GradientHistory(tmp_path, SWARM, 2).load() == {}
    GradientHistory(tmp_path, SWARM, 2).save(HISTORY)
    assert GradientHistory(tmp_path, SWARM, 2).load() == HISTORY


def test_a_history_of_another_swarm_or_layout_is_ignored_and_a_damaged_one_too(
    tmp_path: Path,
) -> None:
    GradientHistory(tmp_path, SWARM, 2).save(HISTORY)
    assert GradientHistory(tmp_path, b"t" * 32, 2).load() == {}
    assert GradientHistory(tmp_path, SWARM, 3).load() == {}
    [file] = tmp_path.iterdir()
    file.write_bytes(file.read_bytes()[:-1])
    assert GradientHistory(tmp_path, SWARM, 2).load() == {}
    file.write_bytes(b"\xc1")
    assert GradientHistory(tmp_path, SWARM, 2).load() == {}


class Learner:
    """A peer in one process lifetime, which takes part in one round."""

    def __init__(self, state_dir: Path, bootstrap: list[str]) -> None:
        self.model = nn.Linear(64, 64)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01)
        self.stats = GradientStats(self.model, self.optimizer)
        settings = PeerConfig.from_mapping(
            {
                "federate": {
                    "mode": "swarm",
                    "client_num": 2,
                    "total_round_num": 2,
                    "join_timeout": 60.0,
                },
                "chunk": {"importance_method": "magnitude", "num_chunks": 4, "block_size": 1024},
                "network": {"bootstrap": bootstrap},
                "storage": {"state_dir": str(state_dir)},
            }
        )
        self.peer = AsyncPeer(settings, self.model, gradients=self.stats)

    def train(self) -> float:
        """Train one step, and return the mean absolute gradient."""
        self.optimizer.zero_grad()
        self.model(torch.randn(4, 64)).square().sum().backward()
        gradients = [each.grad for each in self.model.parameters() if each.grad is not None]
        self.optimizer.step()
        return float(torch.cat([each.reshape(-1) for each in gradients]).abs().double().mean())

    async def wait_for_other(self) -> None:
        """Wait until both are members: a restarted peer that is alone would end its round."""
        while len(self.peer.statistics().members) < 2:
            await trio.lowlevel.checkpoint()

    async def take_part(self) -> None:
        async with self.peer as peer:
            await self.wait_for_other()
            self.train()
            await peer.exchange(num_samples=4)


async def run_once(tmp_path: Path) -> list[Learner]:
    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            first = Learner(tmp_path / "1", [])
            nursery.start_soon(first.take_part)
            while not first.peer.addrs:
                await trio.lowlevel.checkpoint()
            second = Learner(tmp_path / "2", list(first.peer.addrs))
            nursery.start_soon(second.take_part)
    return [first, second]


@pytest.mark.thorough
async def test_a_restarted_peer_uses_its_earlier_history(tmp_path: Path) -> None:
    torch.manual_seed(0)
    before = await run_once(tmp_path)
    after = await run_once(tmp_path)
    for first, second in zip(before, after, strict=True):
        [seen] = first.stats.moments(1).values()
        history = second.stats.moments(2)
        assert list(history) == [1, 2]
        assert history[1] == seen
        assert history[2] != seen


def mean_of(seen: list[GradientMoments]) -> float:
    return sum(chunk.absolute for chunk in seen) / sum(chunk.count for chunk in seen)


@pytest.mark.thorough
async def test_a_round_trained_twice_is_in_the_history_once(
    tmp_path: Path,
) -> None:
    other = Learner(tmp_path / "other", [])
    is_back = trio.Event()

    async def wait_for_the_peer() -> None:
        async with other.peer as peer:
            await is_back.wait()
            await other.wait_for_other()
            for _ in range(2):
                other.train()
                await peer.exchange(num_samples=4)

    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait_for_the_peer)
            while not other.peer.addrs:
                await trio.lowlevel.checkpoint()
            before = Learner(tmp_path / "mine", list(other.peer.addrs))
            async with before.peer as peer, trio.open_nursery() as exchanging:
                await before.wait_for_other()
                first = before.train()
                exchanging.start_soon(peer.exchange, 4)
                while peer.statistics().phase != "exchanging":
                    await trio.lowlevel.checkpoint()
                exchanging.cancel_scope.cancel()
            after = Learner(tmp_path / "mine", list(other.peer.addrs))
            async with after.peer as peer:
                await after.wait_for_other()
                is_back.set()
                after.train()
                await peer.exchange(num_samples=4)
                second = after.train()
                await peer.exchange(num_samples=4)
    seen = after.stats.moments(2)
    assert {round: mean_of(each) for round, each in seen.items()} == pytest.approx(
        {1: first, 2: second}
    )

"""Published architectures in their real size, exchanged between three real peers."""

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer, RoundReport
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.core.user_events import ChunkReceived
from p2pfl_torrent.learning.architecture import architecture_of
from p2pfl_torrent.learning.state import describe
from tests.learning.real_models import ResNet18, bert, gpt2
from tests.peer.swarms import TEST_TIMEOUT, config

PEERS = 3
SCALES, SAMPLES = (0.0, 4.0, 2.0), (1, 1, 2)
MERGED = 2.0  # (0 + 4 + 2 * 2) / 4, which every float type represents exactly
ROUND_SECONDS = 240.0


class Swarm:
    """Three peers with the same start weights, for one round."""

    def __init__(self, model: nn.Module, chunk: dict[str, int]) -> None:
        self.models = [model, *(copy.deepcopy(model) for _ in range(PEERS - 1))]
        self.received = [0] * PEERS
        self.reports: list[RoundReport] = []
        self._chunk = chunk

    async def run_round(self) -> None:
        with trio.fail_after(ROUND_SECONDS):
            async with trio.open_nursery() as nursery:
                founder = self._peer(0, [])
                nursery.start_soon(self._take_part, founder, 0)
                while not founder.addrs:
                    await trio.lowlevel.checkpoint()
                for index in range(1, PEERS):
                    peer = self._peer(index, list(founder.addrs))
                    nursery.start_soon(self._take_part, peer, index)

    def _peer(self, index: int, bootstrap: list[str]) -> AsyncPeer:
        sections: dict[str, dict[str, Any]] = {
            "federate": {"total_round_num": 1, "join_timeout": TEST_TIMEOUT},
            "chunk": self._chunk,
        }
        return AsyncPeer(config(PEERS, bootstrap, "", sections), self.models[index])

    async def _take_part(self, peer: AsyncPeer, index: int) -> None:
        events = peer.events(backlog=100_000)
        async with peer:
            await trio.to_thread.run_sync(scale, self.models[index], SCALES[index])
            self.reports.append(await peer.exchange(num_samples=SAMPLES[index]))
        self.received[index] = sum(isinstance(event, ChunkReceived) for event in events.drain())


@torch.no_grad()
def scale(model: nn.Module, factor: float) -> None:
    """Multiply every weight by a power of two or 0, in place of training."""
    for weight in model.parameters():
        weight.mul_(factor)


@pytest.mark.real_time
@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "num_chunks", "largest"),
    [
        (ResNet18, 20, 2e6),
        (bert, 9, 30e6),  # a chunk may have 50 MB
        (gpt2, 20, 20e6),
    ],
)
async def test_three_peers_get_the_exact_average(
    make: Callable[[], nn.Module], num_chunks: int, largest: float
) -> None:
    torch.manual_seed(0)
    start = make()
    chunk = {"num_chunks": num_chunks, "block_size": 262144}
    spec = describe(start)
    architecture = architecture_of(start, spec)
    layout = plan_layout(config(PEERS, [], "", {"chunk": chunk}), spec, architecture)
    assert max(cut.payload_bytes for cut in layout.chunks) >= largest
    swarm = Swarm(copy.deepcopy(start), chunk)
    await swarm.run_round()
    assert {report.closed_by for report in swarm.reports} == {"complete"}
    assert {report.completeness for report in swarm.reports} == {1.0}
    assert len({report.model_hash for report in swarm.reports}) == 1
    assert swarm.received == [(PEERS - 1) * len(layout.chunks)] * PEERS
    scale(start, MERGED)
    for model in swarm.models:
        state = model.state_dict()
        for name, expected in start.state_dict().items():
            assert torch.equal(state[name], expected), name

"""The phase in statistics and metrics is what the user's program does."""

from torch import nn

from p2pfl_torrent import AsyncPeer, PeerConfig
from p2pfl_torrent.core.lifecycle.gathering import Gatherer


async def test_a_peer_that_waits_for_members_is_not_training(monkeypatch) -> None:
    until_ready, phases = Gatherer.until_ready, []

    async def record_and_wait(gatherer: Gatherer, until: float) -> None:
        phases.append(peer.statistics().phase)
        await until_ready(gatherer, until)

    monkeypatch.setattr(Gatherer, "until_ready", record_and_wait)
    peer = AsyncPeer(PeerConfig().with_values(federate__client_num=1), nn.Linear(2, 2))
    async with peer:
        phases.append(peer.statistics().phase)
    assert phases == ["joining", "training"]

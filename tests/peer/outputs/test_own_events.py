"""The events of a peer without other members."""

from torch import nn

from p2pfl_torrent import AsyncPeer, PeerConfig
from p2pfl_torrent.core.user_events import Joined, Left, RoundFinished, RoundStarted


async def test_a_peer_alone_reports_only_its_own_rounds() -> None:
    config = PeerConfig.from_mapping(
        {
            "federate": {"client_num": 1, "total_round_num": 2},
            "bittorrent": {"enable": False},
        }
    )
    peer = AsyncPeer(config, nn.Linear(4, 2))
    subscription = peer.events()
    async with peer:
        async for round in peer.rounds():
            assert (peer.statistics().round, peer.statistics().phase) == (round, "training")
            await peer.exchange(num_samples=1)
        assert peer.statistics().phase == "seeding"
    kinds = [Joined, RoundStarted, RoundFinished, RoundStarted, RoundFinished, Left]
    times, events = zip(*subscription.drain_timed(), strict=True)
    assert [type(event) for event in events] == kinds
    assert times[3] <= times[2]  # the others' round has begun while the model was loaded
    assert [event.round for event in events if isinstance(event, RoundStarted)] == [1, 2]

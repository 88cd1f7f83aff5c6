"""The events of a peer that joins a run in progress."""

from contextlib import aclosing

import pytest
import trio

from p2pfl_torrent import Joined, P2PFLWarning
from tests.peer.faults.test_start_again import TEST_TIMEOUT, Site


async def test_a_latecomer_learns_the_round_and_is_not_said_to_have_been_away(tmp_path):
    first, second, late = (Site(tmp_path, number) for number in (1, 2, 3))
    peers = [first.peer([], 2), second.peer([first.address], 2), late.peer([first.address], 2)]
    events = [peer.events() for peer in peers]
    in_round_3 = trio.Event()
    has_joined = trio.Event()

    async def take_part(peer):
        async with peer, aclosing(peer.rounds()) as rounds:
            async for round in rounds:
                if round == 3 and peer is peers[2]:
                    has_joined.set()
                    await trio.sleep(5)  # its training, on virtual time
                elif round == 3:
                    in_round_3.set()
                    await has_joined.wait()
                await peer.exchange(num_samples=1)

    warning = "In round 3, the others did not wait for this peer, which had just joined"
    with trio.fail_after(TEST_TIMEOUT):
        async with trio.open_nursery() as nursery:
            for peer in peers[:2]:
                nursery.start_soon(take_part, peer)
            await in_round_3.wait()
            with pytest.warns(P2PFLWarning, match=warning):
                await take_part(peers[2])
    seen = [each.drain() for each in events]
    assert [event.round for each in seen for event in each if isinstance(event, Joined)] == [
        0,
        0,
        3,
    ]

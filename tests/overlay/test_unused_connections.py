"""A host with many connections closes those that it does not use."""

from p2pfl_torrent.overlay.connection_trimmer import ConnectionTrimmer
from tests.overlay.hosts import ECHO, PATIENCE, a_pair, until


async def test_a_connection_is_closed_when_it_was_unused_twice() -> None:
    async with a_pair() as (ours, theirs):
        trimmer = ConnectionTrimmer(ours, limit=0)
        await trimmer.trim({theirs.peer_id})
        assert ours.connected_peers()
        while ours.connected_peers():  # identify may still have had a stream
            await trimmer.trim({theirs.peer_id})
        await until(lambda: not theirs.connected_peers())


async def test_a_connection_stays_if_it_is_used_or_needed_or_one_of_few() -> None:
    async with a_pair() as (ours, theirs):
        for limit, dispensable in ((1, {theirs.peer_id}), (0, set())):
            trimmer = ConnectionTrimmer(ours, limit)
            for _ in range(3):
                await trimmer.trim(dispensable)
        stream = await ours.open_stream(theirs.peer_id, ECHO, PATIENCE)
        for _ in range(3):
            await trimmer.trim({theirs.peer_id})
        assert ours.connected_peers() == {theirs.peer_id}
        await stream.close()

"""Connections run over byte streams that are not sockets."""

import os

import pytest
import trio
from trio.testing import memory_stream_pair

from p2pfl_torrent.overlay.connection.dialing import DialError
from p2pfl_torrent.overlay.connection_path import ConnectionPath
from tests.overlay.hosts import ECHO, a_host, ask_echo, echo, until

REMOTE = ConnectionPath(remote=("192.0.2.1", 443))


async def test_connection_runs_over_a_stream_and_ends_with_it() -> None:
    async with a_host() as ours, a_host() as theirs, trio.open_nursery() as nursery:
        theirs.set_handler(ECHO, echo)
        our_end, their_end = memory_stream_pair()
        nursery.start_soon(theirs.accept_over, their_end, REMOTE)
        await ours.connect_over(our_end, theirs.peer_id, REMOTE)
        data = os.urandom(1 << 20)
        assert await ask_echo(ours, theirs.peer_id, data) == data
        assert theirs.path_to(ours.peer_id) == REMOTE
        await our_end.aclose()
        await until(lambda: not ours.connected_peers() and not theirs.connected_peers())


async def test_stream_is_closed_if_another_peer_answers() -> None:
    async with a_host() as ours, a_host() as theirs, a_host() as expected:
        our_end, their_end = memory_stream_pair()
        async with trio.open_nursery() as nursery:  # ends when the stream is closed
            nursery.start_soon(theirs.accept_over, their_end, REMOTE)
            with pytest.raises(DialError, match=f"the peer that answers there is {theirs.peer_id}"):
                await ours.connect_over(our_end, expected.peer_id, REMOTE)

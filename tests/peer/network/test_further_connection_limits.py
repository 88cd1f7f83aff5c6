"""Only a member gets further connections, only its own, and only as many as are allowed."""

from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace

import pytest

from p2pfl_torrent.overlay.connection.encryptor import SessionBroken
from p2pfl_torrent.overlay.host import open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.parallel import parallel_connections
from p2pfl_torrent.overlay.parallel.messages import (
    JOIN,
    JOINED,
    PROTOCOL_ID,
    WISH,
    Wish,
    decode_wish,
)
from p2pfl_torrent.overlay.parallel.parallel_connections import ParallelConnections
from p2pfl_torrent.overlay.stream import StreamBroken
from tests.peer.network.distant_sites import world_of
from tests.peer.swarms import until
from tests.virtual.network import Machine
from tests.virtual.timeline import PROCESS, Process

ALLOWED = 4


@asynccontextmanager
async def hosts(request):
    """A listener, and two members and a stranger that are connected to it."""
    ip = world_of(request).network.add(Machine("198.18.1.1", rate=1e9, delay=1e-6)).ip
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(open_host(Identity.ephemeral(), [])) for _ in "abc"
        ]
        own_process = PROCESS.set(Process(ip))
        listen = [f"/ip4/{ip}/tcp/4001"]
        listener = await stack.enter_async_context(open_host(Identity.ephemeral(), listen))
        listener.set_members(lambda peer: peer != clients[2].peer_id)
        parallel = ParallelConnections(listener, lambda: ALLOWED, can_be_dialled_by=None)
        parallel.start()
        PROCESS.reset(own_process)
        for client in clients:
            await client.connect(listener.peer_id, listener.addrs(), 30)
        member, other, stranger = clients
        yield SimpleNamespace(
            listener=listener, parallel=parallel, member=member, other=other, stranger=stranger
        )


async def agree(client, listener):
    stream = await client.open_stream(listener.peer_id, PROTOCOL_ID, 30)
    await stream.write(Wish(True, 16, frozenset(), bytes(8)).encode())
    return decode_wish(await stream.read_exactly(WISH.size, 30))


async def join(client, token, slot):
    """Dial a further connection, and return whether it was accepted."""
    [main] = client.network.get_connections()
    session = await client.network.dial_further(main.muxed_conn)
    await session.write(JOIN.pack(token, slot))
    try:
        return await session.read(1) == JOINED
    except SessionBroken:
        return False


async def test_a_member_that_opens_too_many_keeps_the_allowed_number(request):
    async with hosts(request) as each:
        wish = await agree(each.member, each.listener)
        accepted = [await join(each.member, wish.token, slot) for slot in (*range(6), 1, 1, 200)]
        assert accepted == [False, True, True, True, False, False, True, True, False]
        assert wish.allowed == each.parallel.most_used(each.member.peer_id) == ALLOWED
        await until(lambda: len(each.listener.network._tcp.open_sockets) == 3 + ALLOWED - 1)
        assert len(each.listener.network.get_connections()) == 3


async def test_nobody_else_can_use_a_token_and_a_stranger_gets_none(request):
    async with hosts(request) as each:
        wish = await agree(each.member, each.listener)
        await agree(each.other, each.listener)
        with pytest.raises(StreamBroken):
            await agree(each.stranger, each.listener)
        assert not await join(each.other, wish.token, 1)
        assert not await join(each.stranger, wish.token, 1)
        assert not await join(each.member, bytes(8), 1)


async def test_the_host_limits_those_of_all_members_together(request, monkeypatch):
    monkeypatch.setattr(parallel_connections, "MAX_FURTHER", 4)
    async with hosts(request) as each:
        accepted = []
        for client in (each.member, each.other):
            wish = await agree(client, each.listener)
            accepted += [await join(client, wish.token, slot) for slot in (1, 2, 3)]
        assert accepted == [True] * 4 + [False] * 2


async def test_further_connections_end_with_the_main_one(request):
    async with hosts(request) as each:
        gone = []
        each.listener.on_disconnect(gone.append)
        assert await join(each.member, (await agree(each.member, each.listener)).token, 1)
        await each.member.disconnect(each.listener.peer_id)
        await until(lambda: gone == [each.member.peer_id])
        await until(lambda: len(each.listener.network._tcp.open_sockets) == 2)

"""When the stream to a neighbour is opened again, or closed."""

import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any, cast

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.drivers.edge_tasks import EdgeTask, EdgeTasks
from p2pfl_torrent.drivers.edges import Edge, RequestStream

A, B = PeerId("a"), PeerId("b")
DIRECT, CIRCUIT = ("/ip4/10.0.0.1/tcp/1",), ("/dns/relay/tcp/1/p2p/r/p2p-circuit/p2p/b",)


@asynccontextmanager
async def edge_to_b(edge: Edge) -> AsyncIterator[tuple[EdgeTasks, list[Sequence[str]]]]:
    """Yields the tasks of peer a, and the addresses of each stream that they have begun."""
    begun: list[Sequence[str]] = []

    async def use_edge(peer: PeerId, task: EdgeTask, began: float) -> bool:
        begun.append(task.addrs)
        await trio.sleep_forever()
        return True

    tasks = EdgeTasks(A, {B: edge}, lambda peer: edge, use_edge, lambda peer: 0.0, random.Random(1))
    async with trio.open_nursery() as tasks.nursery:
        yield tasks, begun
        tasks.nursery.cancel_scope.cancel()


async def test_a_dial_that_hangs_is_given_up_for_new_addresses() -> None:
    async with edge_to_b(Edge(B)) as (tasks, begun):
        for addrs in (DIRECT, DIRECT, DIRECT + CIRCUIT):
            tasks.set_neighbours({B: addrs}, {B: 1})
            await wait_all_tasks_blocked()
        assert begun == [DIRECT, DIRECT + CIRCUIT]


@pytest.mark.parametrize("addrs", [DIRECT, CIRCUIT])
async def test_the_edge_to_a_previous_neighbour_ends_with_the_round(addrs) -> None:
    edge = Edge(B, upload=RequestStream(cast(Any, None), wanted=True))
    async with edge_to_b(edge) as (tasks, begun):
        tasks.start_round()
        tasks.set_neighbours({B: addrs}, {B: 1})
        await wait_all_tasks_blocked()
        tasks.set_neighbours({}, {B: 1})
        await wait_all_tasks_blocked()
        assert begun == [addrs]
        tasks.start_round()
        await wait_all_tasks_blocked()
        assert begun == [addrs, ()]  # a new stream, only because b still wants the edge
        edge.upload = None
        tasks.update()
        assert B not in tasks


async def test_a_neighbour_with_another_overlay_learns_that_the_edge_is_wanted() -> None:
    edge = Edge(B, upload=RequestStream(cast(Any, None), wanted=True))
    async with edge_to_b(edge) as (tasks, begun):
        tasks.update()  # opens a stream whose Hello says that a does not want the edge
        await wait_all_tasks_blocked()
        edge.download = RequestStream(cast(Any, None))
        tasks.set_neighbours({B: DIRECT}, {B: 1})
        await wait_all_tasks_blocked()
        assert begun == [()]
        edge.upload = None  # b does not want it any more
        for _ in range(2):
            tasks.update()
            await wait_all_tasks_blocked()
        assert begun == [(), DIRECT]

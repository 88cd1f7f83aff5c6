"""Keeps a stream open to each neighbour, and connects again when it breaks."""

import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass

import trio

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.drivers.edges import Edge

FIRST_RETRY = 0.05  # seconds; a process that restarts is back within tenths
MAX_RETRY = 5.0  # seconds between attempts to connect to an absent neighbour
DIAL_HEADSTART = 0.3  # seconds by which the lower PeerId dials first, so that both rarely dial at
# once


@dataclass(slots=True)
class EdgeTask:
    """The task that keeps a stream to one neighbour open.

    Attributes:
        was_unwanted: whether its stream's Hello may have said that this peer does not want the
            edge.
    """

    addrs: Sequence[str]
    scope: trio.CancelScope
    was_unwanted: bool = False


class EdgeTasks:
    """One task for each edge that this peer or its neighbour wants.

    Args:
        edges: all edges; must be kept up to date.
        get_edge: returns the edge to a peer, and creates it if necessary.
        use_edge: connects to a peer and uses the stream until it breaks; returns whether it was
            open. ``began`` is when the first attempt began.
        banned_for: seconds until a peer's ban ends.

    Attributes:
        nursery: runs the tasks; None while the exchange does not run.
        neighbours: those that the topology assigns, with their addresses.
    """

    def __init__(
        self,
        local: PeerId,
        edges: Mapping[PeerId, Edge],
        get_edge: Callable[[PeerId], Edge],
        use_edge: Callable[[PeerId, EdgeTask, float], Awaitable[bool]],
        banned_for: Callable[[PeerId], float],
        rng: random.Random,
    ) -> None:
        self.nursery: trio.Nursery | None = None
        self.neighbours: Mapping[PeerId, Sequence[str]] = {}
        self._local = local
        self._edges = edges
        self._get_edge = get_edge
        self._use_edge = use_edge
        self._banned_for = banned_for
        self._rng = rng
        self._retiring: dict[PeerId, Sequence[str]] = {}
        self._tasks: dict[PeerId, EdgeTask] = {}
        self._has_started = False

    def __contains__(self, peer: PeerId) -> bool:
        return peer in self._tasks

    def __len__(self) -> int:
        return len(self._tasks)

    def set_neighbours(
        self, neighbours: Mapping[PeerId, Sequence[str]], live: Mapping[PeerId, int]
    ) -> None:
        """Set the neighbours. Edges to previous ones stay open until the round is over."""
        for peer, addrs in self.neighbours.items():
            if peer not in neighbours and peer in live:
                self._retiring[peer] = addrs
        self.neighbours = dict(neighbours)
        if not self._has_started:  # they carry nothing, and many members may still come
            self._release(list(self._retiring))
        self.update()

    def start_round(self) -> None:
        """Close the edges to previous neighbours."""
        self._has_started = True
        self._release(list(self._retiring))
        self.update()

    def _release(self, previous: Sequence[PeerId]) -> None:
        """Close the streams to previous neighbours.

        A stream's Hello has said that the edge is wanted, which keeps the other side's stream open.
        If that side still wants the edge, ``update`` opens a new stream that does not say so.
        """
        for peer in previous:
            del self._retiring[peer]
            if peer not in self.neighbours and peer in self._tasks:
                self._tasks.pop(peer).scope.cancel()

    def remove_member(self, peer: PeerId) -> None:
        """Stop connecting to a member that is dead or has left."""
        self._retiring.pop(peer, None)
        self.update()

    def update(self) -> None:
        """Start and end tasks, so that there is one for every edge that either side wants."""
        desired: dict[PeerId, Sequence[str]] = {**self._retiring, **self.neighbours}
        for peer, edge in self._edges.items():
            if edge.upload is not None and edge.upload.wanted:
                desired.setdefault(peer, ())
        for peer in [peer for peer in self._tasks if peer not in desired]:
            self._tasks.pop(peer).scope.cancel()
        for peer, addrs in desired.items():
            task = self._tasks.get(peer)
            if task is not None and self._must_restart(peer, task, addrs):
                self._tasks.pop(peer).scope.cancel()
                task = None
            if task is not None:
                task.addrs = addrs or task.addrs
            elif self.nursery is not None:
                task = self._tasks[peer] = EdgeTask(addrs, trio.CancelScope())
                self.nursery.start_soon(self._run, peer, task)
            if task is not None and peer not in self.neighbours:
                task.was_unwanted = True

    def _must_restart(self, peer: PeerId, task: EdgeTask, addrs: Sequence[str]) -> bool:
        """Whether a task dials outdated addresses, or its Hello has misled the neighbour.

        A neighbour that computes another overlay, because it knows other members, opens its stream
        only if this peer's Hello says that the edge is wanted.
        """
        edge = self._edges.get(peer)
        if edge is None or not edge.open:
            return not set(addrs) <= set(task.addrs)
        return task.was_unwanted and peer in self.neighbours and edge.upload is None

    async def _run(self, peer: PeerId, task: EdgeTask) -> None:
        with task.scope:
            retry, began = FIRST_RETRY, trio.current_time()
            edge = self._get_edge(peer)
            if self._local > peer and edge.upload is None:
                with trio.move_on_after(DIAL_HEADSTART):
                    await edge.upload_opened.wait()
            while True:
                await trio.sleep(self._banned_for(peer))
                was_open = await self._use_edge(peer, task, began)
                if was_open:
                    retry, began = FIRST_RETRY, trio.current_time()
                await trio.sleep(retry * self._rng.uniform(0.75, 1.25))
                retry = min(MAX_RETRY, retry * 2)

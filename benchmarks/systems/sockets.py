"""Plain trio sockets between all peers: the shortest time in which Python can move the bytes.

    python -m benchmarks.systems.sockets TASK tcp|ssl

Without hashes and files, and connected before the time starts. In a ring, each process passes what
it receives from the left on to the right.
"""

import json
import sys
import time
from pathlib import Path

import trio

from benchmarks.harness.tls import NAME, client_context, server_context
from benchmarks.swarm_member import next_line
from benchmarks.systems.child import SystemTask, cpu_seconds, digest_of, print_json, read_task

PIECE = 1 << 20

type SocketLink = trio.SocketStream | trio.SSLStream


async def fill(link: SocketLink, view: memoryview) -> None:
    """Receive as many bytes as the view has, directly into it if possible."""
    while view:
        if isinstance(link, trio.SocketStream):
            count = await link.socket.recv_into(view[:PIECE])
        else:
            data = await link.receive_some(min(PIECE, len(view)))
            count = len(data)
            view[:count] = data
        if not count:
            raise OSError("the other end has closed the connection")
        view = view[count:]


async def send(link: SocketLink, view: memoryview) -> None:
    for start in range(0, len(view), PIECE):
        await link.send_all(view[start : start + PIECE])


class AllGather:
    """The connections of one process, and the updates of all."""

    def __init__(self, task: SystemTask, encrypted: bool) -> None:
        self._task = task
        self._encrypted = encrypted
        self._links: dict[int, SocketLink] = {}
        self._linked = trio.Event()
        own = task.update(task.place).read_bytes()
        # Writing ones makes the system assign the memory now.
        self.updates = [bytearray(b"\1" * len(own)) for _ in range(task.peers)]
        self.updates[task.place][:] = own
        self._here = [trio.Event() for _ in range(task.peers)]
        self._here[task.place].set()

    async def accept(self, link: SocketLink) -> None:
        """Handle a neighbour that has connected. Its first byte is its index."""
        index = bytearray(1)
        await fill(link, memoryview(index))
        self._add(index[0], link)
        await trio.sleep_forever()

    async def dial(self, ports: list[int]) -> None:
        """Connect to the neighbours with a higher index; the others connect to this one."""
        for index in self._task.neighbours():
            if index > self._task.place:
                link: SocketLink = await trio.open_tcp_stream("127.0.0.1", ports[index])
                if self._encrypted:
                    link = trio.SSLStream(link, client_context(), server_hostname=NAME)
                await link.send_all(bytes([self._task.place]))
                self._add(index, link)
        await self._linked.wait()

    def _add(self, index: int, link: SocketLink) -> None:
        self._links[index] = link
        if len(self._links) == len(self._task.neighbours()):
            self._linked.set()

    async def gather(self) -> None:
        """Send and receive; return when everything has arrived and was passed on."""
        async with trio.open_nursery() as nursery:
            if self._task.topology == "ring":
                nursery.start_soon(self._pass_on)
                nursery.start_soon(self._take_over)
            else:
                own = memoryview(self.updates[self._task.place])
                for index, link in self._links.items():
                    nursery.start_soon(send, link, own)
                    nursery.start_soon(fill, link, memoryview(self.updates[index]))

    async def _pass_on(self) -> None:
        index, peers = self._task.place, self._task.peers
        right = self._links[(index + 1) % peers]
        for owner in ((index - step) % peers for step in range(peers - 1)):
            await self._here[owner].wait()
            await send(right, memoryview(self.updates[owner]))

    async def _take_over(self) -> None:
        index, peers = self._task.place, self._task.peers
        left = self._links[(index - 1) % peers]
        for owner in ((index - step) % peers for step in range(1, peers)):
            await fill(left, memoryview(self.updates[owner]))
            self._here[owner].set()


async def main(task: SystemTask, encrypted: bool) -> None:
    gathering = AllGather(task, encrypted)
    async with trio.open_nursery() as nursery:
        listeners: list[trio.abc.Listener[SocketLink]] = []
        for plain in await trio.open_tcp_listeners(0, host="127.0.0.1"):
            port = plain.socket.getsockname()[1]
            context = server_context(Path(task.scratch)) if encrypted else None
            listeners.append(trio.SSLListener(plain, context) if context else plain)
        nursery.start_soon(trio.serve_listeners, gathering.accept, listeners)
        print_json(address=port)
        await gathering.dial(json.loads(await next_line()))
        print_json(ready=True)
        await next_line()
        print_json(prepared=True)
        await next_line()
        used = cpu_seconds()
        await gathering.gather()
        print_json(ended=time.monotonic())
        await next_line()
        print_json(cpu_seconds=cpu_seconds() - used, digest=digest_of(gathering.updates))
        await next_line()
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main, read_task(), sys.argv[2] == "ssl")

"""Measures a relay that is full: its memory, its rate, and each sender's share.

    python -m benchmarks relay

The relay is a process with the default limits. Peers in this process open all circuits that it
allows, some peers sixteen and some one, and both ends of each circuit send as fast as they can. So
the relay always holds as much as it lets them send ahead.
"""

import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass
from functools import partial

import trio
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb import circuit_pb2 as pb

from benchmarks.harness.child_process import ChildProcess, ProcessGroup
from benchmarks.harness.results_output import create_parser, format_table, write
from benchmarks.swarm_member import next_line, peak_memory
from benchmarks.systems.child import anonymous_bytes, cpu_seconds, print_json
from p2pfl_torrent.overlay.host import Host, open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.libp2p_messages import read_message, write_message
from p2pfl_torrent.overlay.reach.circuits import request_from_relay
from p2pfl_torrent.overlay.reach.relay_server import STOP, RelayLimits, serve_relay
from p2pfl_torrent.overlay.stream import Stream

BOUND_MIB = 256  # see docs/specs/limits.md
WARM_UP = 3.0  # seconds in which the windows fill
BLOCK = bytes(256 << 10)


@dataclass(frozen=True, slots=True)
class RelayResult:
    """The results of one run.

    Attributes:
        memory_mib: the relay's highest memory beyond that without connections.
        mbit: forwarded per second.
        least_share, largest_share: of a sender, as a multiple of an equal share.
        cpu_per_gib: the relay's CPU seconds.
    """

    circuits: int
    senders: int
    memory_mib: float
    bound_mib: int
    mbit: float
    least_share: float
    largest_share: float
    cpu_per_gib: float


async def run_relay(rate: float) -> None:
    """Relay for everybody, and print the state after each line on standard input."""
    async with open_host(Identity.ephemeral(), ["/ip4/127.0.0.1/tcp/0"]) as host:
        server = serve_relay(host, lambda *peers: True, RelayLimits(rate=rate))
        host.set_members(server.has_circuit)  # as a bootstrap node does, so that windows may grow
        idle = anonymous_bytes()
        print_json(peer=host.peer_id, addrs=host.addrs())
        with peak_memory() as peak:
            while await next_line():
                print_json(
                    memory=peak.bytes - idle, circuits=server.num_circuits, cpu=cpu_seconds()
                )


class Load:
    """Pairs of peers that send through the relay in both directions.

    Attributes:
        delivered: bytes that have come through, by their sender.
    """

    def __init__(self, relay: str, nursery: trio.Nursery) -> None:
        self.delivered: Counter[str] = Counter()
        self._relay = relay
        self._nursery = nursery
        self._all_open = trio.Event()

    async def open_circuits(self, source: Host, target: Host, count: int) -> None:
        """Open circuits from one peer to another. They carry nothing until ``start``."""
        target.set_handler(STOP, partial(self._accept, source.peer_id))
        await request_from_relay(target, self._relay, pb.HopMessage(type=pb.HopMessage.RESERVE))
        peer = pb.PeerId(id=ID.from_base58(target.peer_id).to_bytes())
        for _ in range(count):
            request = pb.HopMessage(type=pb.HopMessage.CONNECT, peer=peer)
            stream, _ = await request_from_relay(source, self._relay, request)
            self._nursery.start_soon(self._use, stream, target.peer_id)

    def start(self) -> None:
        """Begin to send."""
        self._all_open.set()

    async def _accept(self, source: str, stream: Stream) -> None:
        await read_message(stream, pb.StopMessage)
        await write_message(stream, pb.StopMessage(type=pb.StopMessage.STATUS, status=pb.OK))
        self._nursery.start_soon(self._use, stream, source)
        await trio.sleep_forever()

    async def _use(self, stream: Stream, other: str) -> None:
        await self._all_open.wait()
        self._nursery.start_soon(self._send, stream)
        while True:
            data = await stream.read_some(len(BLOCK))
            self.delivered[other] += len(data)

    async def _send(self, stream: Stream) -> None:
        while True:
            await stream.write(BLOCK)


async def measure(relay: ChildProcess, seconds: float) -> RelayResult:
    """Fill the relay, and measure it for the given time."""

    async def state() -> dict[str, float]:
        relay.send_line("state")
        return await trio.to_thread.run_sync(relay.wait_for, "memory")

    ready = relay.wait_for("peer")
    most = RelayLimits.circuits_per_peer
    counts = [most] * (RelayLimits.circuits // most - 1) + [1] * most
    async with AsyncExitStack() as stack:
        hosts = [
            await stack.enter_async_context(open_host(Identity.ephemeral(), []))
            for _ in range(2 * len(counts))
        ]
        for host in hosts:
            await host.connect(ready["peer"], ready["addrs"], 30.0)
        async with trio.open_nursery() as nursery:
            load = Load(ready["peer"], nursery)
            for source, target, count in zip(hosts[::2], hosts[1::2], counts, strict=True):
                await load.open_circuits(source, target, count)
            load.start()
            await trio.sleep(WARM_UP)
            before, began = await state(), trio.current_time()
            load.delivered.clear()
            await trio.sleep(seconds)
            sent = [load.delivered[host.peer_id] for host in hosts]
            took, after = trio.current_time() - began, await state()
            nursery.cancel_scope.cancel()
    return RelayResult(
        circuits=int(after["circuits"]),
        senders=len(sent),
        memory_mib=after["memory"] / 2**20,
        bound_mib=BOUND_MIB,
        mbit=sum(sent) * 8e-6 / took,
        least_share=min(sent) * len(sent) / sum(sent),
        largest_share=max(sent) * len(sent) / sum(sent),
        cpu_per_gib=(after["cpu"] - before["cpu"]) / (sum(sent) / 2**30),
    )


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    options = ("--rate", 100.0, "MBIT", "of the relay"), ("--seconds", 30.0, "S")
    args = create_parser("relay", "A relay with all circuits in use.", *options).parse_args(argv)
    with ProcessGroup() as processes:
        relay = processes.start("the relay", "speed.relay", str(args.rate * 125_000))
        result = asdict(trio.run(measure, relay, args.seconds))
    write(args.json, result, format_table([result]))
    return 0


if __name__ == "__main__":
    trio.run(run_relay, float(sys.argv[1]))

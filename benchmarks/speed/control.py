"""Measures what announcements and membership cost a peer as the swarm grows.

    python -m benchmarks control --peers 10,20,50 --json -

Every peer has the same number of neighbours in each swarm. All peers of a swarm run in one process,
since fifty would not fit on a small machine; they use real sockets. Bytes are those that a peer
sends besides payload. CPU time is that of the process, split by what the interpreter was doing at
each sample. It includes the payload, which grows with the number of updates.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import asdict, dataclass
from types import FrameType
from typing import Any
from unittest.mock import patch

import numpy as np
import trio
from libp2p.pubsub.pb import rpc_pb2

from benchmarks.harness.results_output import create_parser, format_table, write
from benchmarks.speed.exchange import specs
from benchmarks.swarm_member import MemberSpec, noise_model, noise_weights
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.transfer.messages import Message, Piece
from p2pfl_torrent.overlay.pubsub.gossip import _BoundedPubsub
from p2pfl_torrent.peer.array_peer import ArrayPeer
from p2pfl_torrent.peer.peer_runner import run_peer
from p2pfl_torrent.protocols import member_protocol as members_protocol
from p2pfl_torrent.protocols.chunk_protocol import ChunkChannel
from p2pfl_torrent.protocols.framing import Framing

SAMPLE_SECONDS = 0.005

STREAM_KINDS = {
    "Have": "availability",
    "Availability": "availability",
    "ManifestData": "manifests",
    "Delivery": "manifests",
    "StandingRequest": "requests",
    "GetManifest": "manifests",
    "NoManifest": "manifests",
    "Request": "requests",
    "Cancel": "requests",
    "Reject": "requests",
}
"""What the messages of chunk streams are for; all others keep connections alive."""

CODE = (
    ("overlay/gossip.py", "", "gossip"),
    ("overlay/gossipsub_router.py", "", "gossip"),
    ("pubsub/", "", "gossip"),
    ("core/membership/membership_machine.py", "", "membership"),
    ("core/membership/member_table.py", "", "membership"),
    ("drivers/membership_driver.py", "", "membership"),
    ("protocols/member_protocol.py", "", "membership"),
    ("core/exchange/inbox.py", "_announcement", "availability"),
    ("core/transfer/announcer.py", "forward_manifest", "manifests"),
    ("core/transfer/announcer.py", "", "availability"),
    ("core/exchange/inbox.py", "_manifest", "manifests"),
    ("core/exchange/inbox.py", "_add_update", "manifests"),
    ("core/round/", "", "updates"),
    ("core/", "", "requests and pieces"),
    ("drivers/", "", "requests and pieces"),
    ("store/", "", "requests and pieces"),
    ("overlay/", "", "transport"),
)
"""(part of a file's path, function, purpose): the first entry that matches a stack frame counts,
from the innermost frame outwards."""


@dataclass(frozen=True, slots=True)
class PeerCost:
    """The cost of one peer in one round.

    Attributes:
        bytes_by: bytes sent, by purpose. Those of gossip are received, with duplicates.
        cpu_by: CPU-seconds, by purpose.
    """

    peers: int
    bytes_per_peer_round: float
    cpu_s_per_peer_round: float
    bytes_by: dict[str, float]
    cpu_by: dict[str, float]
    gossip_deliveries_per_peer_round: float
    seconds_per_round: float
    hashes_equal: bool


class ByteCounter:
    """Counts bytes besides payload by purpose."""

    def __init__(self) -> None:
        self.bytes: Counter[str] = Counter()

    def message(self, message: Message, size: int) -> None:
        """Count a sent message of a chunk stream."""
        if isinstance(message, Piece):
            self.bytes["requests"] += size - len(message.data)
        else:
            self.bytes[STREAM_KINDS.get(type(message).__name__, "edges")] += size

    def packet(self, packet: bytes) -> None:
        """Count a received gossip packet."""
        rpc = rpc_pb2.RPC()
        rpc.ParseFromString(packet)
        rest = len(packet)
        for message in rpc.publish:
            *_, before, last = ("", "", *"/".join(message.topicIDs).split("/"))
            kind = "availability" if before == "have" else last
            size = message.ByteSize()
            self.bytes[f"gossip of {kind}"] += size
            rest -= size
        self.bytes["gossip's own"] += rest


@contextmanager
def count_bytes() -> Iterator[ByteCounter]:
    """Count what all peers of this process send while the block runs."""
    tally = ByteCounter()
    send, together = ChunkChannel.send, ChunkChannel.send_batch
    receive, write = _BoundedPubsub._receive, Framing.write

    async def one(self: ChunkChannel, message: Message) -> int:
        size = await send(self, message)
        tally.message(message, size)
        return size

    async def several(self: ChunkChannel, messages: Sequence[Message]) -> list[int]:
        sizes = await together(self, messages)
        for message, size in zip(messages, sizes, strict=True):
            tally.message(message, size)
        return sizes

    async def gossip(self: _BoundedPubsub, peer: Any, packet: bytes) -> None:
        tally.packet(packet)
        await receive(self, peer, packet)

    async def members(self: Framing, stream: Any, body: bytes) -> None:
        if self is members_protocol.FRAMING:
            tally.bytes["membership"] += len(body)
        await write(self, stream, body)

    with (
        patch.object(ChunkChannel, "send", one),
        patch.object(ChunkChannel, "send_batch", several),
        patch.object(_BoundedPubsub, "_receive", gossip),
        patch.object(Framing, "write", members),
    ):
        yield tally


@contextmanager
def sample_stack() -> Iterator[Counter[str]]:
    """Count the purposes of what the main thread is doing while the block runs."""
    found: Counter[str] = Counter()
    over = threading.Event()
    main = threading.main_thread().ident or 0

    def run() -> None:
        while not over.wait(SAMPLE_SECONDS):
            found[purpose_of(sys._current_frames().get(main))] += 1

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield found
    finally:
        over.set()
        thread.join()


def purpose_of(frame: FrameType | None) -> str:
    """Return the purpose of the code in a stack."""
    found = "the event loop"
    while frame is not None:
        file, function = frame.f_code.co_filename, frame.f_code.co_name
        for part, name, purpose in CODE:
            if part in file and (not name or function == name):
                if purpose not in ("transport", "requests and pieces"):
                    return purpose
                if found == "the event loop":
                    found = purpose
                break
        frame = frame.f_back
    return found


@asynccontextmanager
async def running_nodes(specs: Sequence[MemberSpec]) -> AsyncIterator[list[ArrayPeer]]:
    """Run all peers of a swarm in this process. The block begins when all have joined."""
    nodes: list[ArrayPeer] = []
    joined: list[ArrayPeer] = []
    listening, all_joined = trio.Event(), trio.Event()

    async def run(node: ArrayPeer) -> None:
        async with run_peer(node):
            joined.append(node)
            if len(joined) == len(specs):
                all_joined.set()
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        for spec in specs:
            network: dict[str, object] = {"bootstrap": list(nodes[0].addrs) if nodes else []}
            config = PeerConfig.from_mapping({**spec.config, "network": network})
            shapes = noise_model(spec)
            start = noise_weights(shapes, np.random.default_rng(0))
            nodes.append(ArrayPeer(config, shapes, start, on_address=lambda _: listening.set()))
            nursery.start_soon(run, nodes[-1])
            await listening.wait()
        await all_joined.wait()
        yield nodes
        nursery.cancel_scope.cancel()


async def one_round(nodes: Sequence[ArrayPeer], specs: Sequence[MemberSpec]) -> bool:
    """Let all peers exchange an update, and return whether their results are equal."""
    hashes: set[str] = set()

    async def exchange(node: ArrayPeer, spec: MemberSpec) -> None:
        rng = np.random.default_rng([spec.place, node.round])
        merged = await node.exchange(noise_weights(noise_model(spec), rng), 100, {})
        hashes.add(merged.report.model_hash)

    async with trio.open_nursery() as nursery:
        for node, spec in zip(nodes, specs, strict=True):
            nursery.start_soon(exchange, node, spec)
    return len(hashes) == 1


def deliveries(nodes: Sequence[ArrayPeer]) -> int:
    """Return how many gossip messages the peers have received so far."""
    counters = [node.local.gossip.counters for node in nodes]
    return sum(each.delivered + each.duplicates for each in counters)


async def measure(swarm: Sequence[MemberSpec], rounds: int) -> PeerCost:
    """Measure one swarm, after a first round that is not counted."""
    async with running_nodes(swarm) as nodes:
        await one_round(nodes, swarm)
        with count_bytes() as tally, sample_stack() as found:
            before, cpu, began = deliveries(nodes), time.process_time(), time.monotonic()
            equal = [await one_round(nodes, swarm) for _ in range(rounds)]
            cpu, seconds = time.process_time() - cpu, time.monotonic() - began
        shares = len(swarm) * rounds
        samples = sum(found.values())
        return PeerCost(
            peers=len(swarm),
            bytes_per_peer_round=sum(tally.bytes.values()) / shares,
            cpu_s_per_peer_round=cpu / shares,
            bytes_by={name: count / shares for name, count in sorted(tally.bytes.items())},
            cpu_by={name: cpu * n / samples / shares for name, n in sorted(found.items())},
            gossip_deliveries_per_peer_round=(deliveries(nodes) - before) / shares,
            seconds_per_round=seconds / rounds,
            hashes_equal=all(equal),
        )


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    parser = create_parser(
        "control", "Cost of announcements and membership.",
        ("--peers", "10,20,50", "N,N", "sizes of the swarm"),
        ("--degree", 4, "N", "neighbours of each"), ("--kilobytes", 200.0, "K", "of an update"),
        ("--rounds", 3, "N"),
    )  # fmt: skip
    args = parser.parse_args(argv)
    topology: dict[str, object] = {"type": "mesh", "connections": args.degree}
    costs = []
    for peers in map(int, args.peers.split(",")):
        swarm = specs(peers, args.kilobytes / 1e3, topology, args.rounds + 1)
        costs.append(trio.run(measure, swarm, args.rounds))
    runs = [asdict(cost) for cost in costs]
    result = {"degree": args.degree, "kilobytes": args.kilobytes, "runs": runs}
    write(args.json, result, [*table(costs, "bytes", 1.0), *table(costs, "cpu", 1e3)])
    return 0 if all(cost.hashes_equal for cost in costs) else 1


def table(costs: Sequence[PeerCost], what: str, scale: float) -> list[str]:
    """Return bytes or CPU time per peer and round, with a column for each swarm."""
    parts: list[dict[str, float]] = [getattr(cost, f"{what}_by") for cost in costs]
    parts = [{"total": sum(part.values()), **part} for part in parts]
    unit = "bytes" if what == "bytes" else "CPU time, ms"
    names = ["total", *sorted({name for part in parts for name in part} - {"total"})]
    sizes = [f"{cost.peers} peers" for cost in costs]
    return format_table(
        [
            {unit: name, **{s: scale * p.get(name, 0.0) for s, p in zip(sizes, parts, strict=True)}}
            for name in names
        ]
    )

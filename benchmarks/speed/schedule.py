"""Simulates which chunks are sent to whom on slow links: a minute takes three seconds.

    python -m benchmarks schedule --seeds 8 --json -

The real exchange machines run on virtual time, with the links of the benchmark ``links``. All
streams on a link share its rate fairly. Two effects of real links are imitated, because they
matter: the kernel accepts data before the link has carried it, and messages wait on busy links.
"""

from __future__ import annotations

import math
import random
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial

import numpy as np

from benchmarks.harness.links_bound import Goodput, bound
from benchmarks.harness.results_output import create_parser, format_table, medians, write
from benchmarks.speed.links import SCENARIOS, Device
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.genesis import Genesis
from p2pfl_torrent.core.model.chunking import Layout, cut_model, encode_plain_chunk
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.manifest import block_hashes, make_manifest
from p2pfl_torrent.core.transfer.messages import Piece
from p2pfl_torrent.core.transfer.uploader import Upload
from p2pfl_torrent.simulation import SimulatedNetwork, SimulatedNode
from p2pfl_torrent.simulation.simulated_network import SimulatedStream, sign_as

CHUNKS = 20  # of an update: the default
KERNEL_BYTES = 25_000.0  # of each stream that the kernel has accepted and not sent yet
BUSY_DELAY = 0.3  # seconds that a message waits on a busy slow link
BUSY = 3  # number of streams to a peer that fill its downlink
DELAY = 0.002  # seconds on idle links

Direction = tuple[PeerId, PeerId]
"""(sender, receiver)."""


@dataclass(slots=True)
class _PieceTransfer:
    """A piece that is being sent; ``is_taken`` once the kernel has accepted all of it."""

    left: float
    node: SimulatedNode
    upload: Upload
    data: bytes
    stream: SimulatedStream
    is_taken: bool = False


class FairLinks:
    """Links that all their streams share with max-min fairness.

    Args:
        goodputs: throughput of each peer's link, in bytes per second.
    """

    def __init__(self, goodputs: Mapping[PeerId, Goodput], busy_delay: float) -> None:
        self.rates: dict[Direction, float] = {}
        self._goodputs = goodputs
        self._busy_delay = busy_delay
        self._thinnest = Goodput(
            min(goodput.up for goodput in goodputs.values()),
            min(goodput.down for goodput in goodputs.values()),
        )

    def latency(self, sender: PeerId, receiver: PeerId) -> float:
        """Return the seconds that a message takes, which is more on busy slow links."""
        waits = 0.0
        if any(way[0] == sender for way in self.rates):
            waits += self._thinnest.up / self._goodputs[sender].up
        if sum(way[1] == receiver for way in self.rates) >= BUSY:
            waits += self._thinnest.down / self._goodputs[receiver].down
        return DELAY + self._busy_delay * waits

    def carry(self, sender: PeerId, receiver: PeerId, size: int, now: float) -> tuple[float, float]:
        """Not used: ``FairNetwork`` transfers pieces, since their time depends on later ones."""
        raise NotImplementedError

    def assign_rates(self, ways: Sequence[Direction]) -> None:
        """Assign a rate to each stream: fill the most crowded link first, then the next."""
        links = Counter(link for a, b in ways for link in ((a, "up"), (b, "down")))
        free = {
            (peer, way): self._goodputs[peer].up if way == "up" else self._goodputs[peer].down
            for peer, way in links
        }
        self.rates, left = {}, list(ways)
        while left:
            full = min((link for link in links if links[link]), key=lambda x: free[x] / links[x])
            rate, still = free[full] / links[full], []
            for way in left:
                ends = (way[0], "up"), (way[1], "down")
                if full not in ends:
                    still.append(way)
                    continue
                self.rates[way] = rate
                for link in ends:
                    free[link] -= rate
                    links[link] -= 1
            left = still


class FairNetwork(SimulatedNetwork):
    """A simulated network in which a piece's rate changes with the other streams on its links."""

    links: FairLinks

    def __init__(
        self, genesis: Genesis, layout: Layout, links: FairLinks, seed: int, kernel_bytes: float
    ) -> None:
        super().__init__(genesis=genesis, layout=layout, links=links, seed=seed)
        self._kernel_bytes = kernel_bytes
        self._ways: dict[Direction, deque[_PieceTransfer]] = {}
        self._looked = 0.0
        self._looks = 0

    def _upload(self, node: SimulatedNode, upload: Upload, data: bytes) -> None:
        stream = self._streams[upload.peer, node.name]
        sending = _PieceTransfer(float(len(data)), node, upload, data, stream)
        self._ways.setdefault((node.name, upload.peer), deque()).append(sending)
        self._look()

    def _look(self) -> None:
        """Deliver what was sent since the last call, share the links anew, plan the next call."""
        seconds, self._looked = self.now - self._looked, self.now
        for way, queue in list(self._ways.items()):
            carried = self.links.rates.get(way, 0.0) * seconds
            while queue and queue[0].left <= carried + 1e-3:
                carried -= queue[0].left
                self._arrived(queue.popleft())
            if queue:
                queue[0].left -= carried
            else:
                del self._ways[way]
        self.links.assign_rates(list(self._ways))
        self._looks += 1
        soonest = min(map(self._next_change, self._ways), default=None)
        if soonest is not None:
            self.at(self.now + soonest + 1e-6, partial(self._look_again, self._looks))

    def _look_again(self, number: int) -> None:
        if number == self._looks:  # else a new piece has caused a newer call
            self._look()

    def _next_change(self, way: Direction) -> float:
        """Return the seconds until a piece has arrived or is accepted by the kernel."""
        queue, rate = self._ways[way], self.links.rates[way]
        ahead, soonest = 0.0, queue[0].left
        for sending in queue:
            ahead += sending.left
            if not sending.is_taken:
                if ahead <= self._kernel_bytes + 1e-3:
                    self._taken(sending)
                else:
                    soonest = min(soonest, ahead - self._kernel_bytes)
        return soonest / rate

    def _taken(self, sending: _PieceTransfer) -> None:
        sending.is_taken = True
        self.at(self.now, partial(self._go_on, sending))

    def _go_on(self, sending: _PieceTransfer) -> None:
        node, upload = sending.node, sending.upload
        node.machine.uploader.finish_upload(upload.peer, upload.size, self.now)
        self._pump(node)

    def _arrived(self, sending: _PieceTransfer) -> None:
        if not sending.is_taken:
            self._taken(sending)
        piece = Piece(sending.upload.number, sending.data)
        self._answer(sending.node.name, sending.upload.peer, piece, self.now + DELAY)


@dataclass(frozen=True, slots=True)
class ScheduleResult:
    """The results of one round.

    Attributes:
        ratio: its time divided by the best possible time.
        fast_ratio: the same for the peers whose links do not limit the best possible time.
        twice: share of the received bytes that were duplicates.
    """

    seed: int
    ratio: float
    fast_ratio: float
    twice: float


def run(
    devices: Sequence[Device], seconds: float, kernel: float, delay: float, seed: int
) -> ScheduleResult:
    """Simulate one round in a full mesh whose best possible time is ``seconds``."""
    peers = dict(enumerate(PeerId(f"{index} {name}") for index, (name, _) in enumerate(devices)))
    goodputs = [Goodput((link.up or 1e9) / 8, (link.down or 1e9) / 8) for _, link in devices]
    edges = {index: peers.keys() - {index} for index in peers}
    size = seconds / bound(1.0, goodputs, edges).seconds
    columns = round(size / CHUNKS / 4 / 1000)
    spec = ModelSpec(tuple(TensorSpec(f"layer{k}", "F32", (1000, columns)) for k in range(CHUNKS)))
    layout = cut_model(spec, num_chunks=CHUNKS, block_size=64 << 10)
    config = PeerConfig().with_values(
        federate__client_num=len(peers), federate__total_round_num=1, topology__type="full",
        federate__mode="swarm", bittorrent__timeout=100 * seconds,
    )  # fmt: skip
    terms = config.terms(spec, layout)
    genesis = Genesis(terms=terms, run_id="run", creator=peers[0], initial_hash="00" * 32)
    links = FairLinks({peers[index]: goodputs[index] for index in peers}, delay)
    world = FairNetwork(genesis, layout, links, seed, kernel)
    for peer in peers.values():
        world.add(peer)
    for index, peer in peers.items():
        for other in range(index):
            world.link(peer, peers[other])
    world.members(peers.values())
    for peer in peers.values():
        world.feed(peer, ev.RoundOpened(1, (), False))
    for index, peer in peers.items():
        publish(world, peer, np.random.default_rng([seed, index]))
    world.run_until(lambda: all(1 in node.closed for node in world.nodes.values()), 100 * seconds)
    best = bound(float(spec.nbytes), goodputs, edges)
    ends = {index: world.nodes[peer].closed_at[1] / best.seconds for index, peer in peers.items()}
    alike = {index for index in peers if devices[index][0] == devices[min(best.peers)][0]}
    payload = sum(node.payload_bytes for node in world.nodes.values())
    needed = len(peers) * (len(peers) - 1) * spec.nbytes
    return ScheduleResult(
        seed,
        max(ends.values()),
        max((end for index, end in ends.items() if index not in alike), default=0.0),
        max(0.0, payload / needed - 1),
    )


def publish(world: SimulatedNetwork, peer: PeerId, rng: np.random.Generator) -> None:
    """Publish an update of random noise."""
    layout = world.layout
    noise = {t.name: rng.standard_normal(t.shape, dtype=np.float32) for t in layout.spec.tensors}
    files = [encode_plain_chunk(layout, chunk.index, noise) for chunk in layout.chunks]
    manifest = make_manifest(
        layout=layout,
        swarm=world.genesis.swarm_id,
        round=1,
        owner=peer,
        base_hash=bytes(32),
        num_samples=10,
        sizes=[len(file) for file in files],
        ranks=random.Random(int(rng.integers(1 << 30))).sample(range(len(files)), len(files)),
        blocks=[block_hashes(file, layout.block_size) for file in files],
        sign=sign_as(peer),
    )
    world.nodes[peer].keep(manifest, files)
    world.feed(peer, ev.UpdateReady(manifest))


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    parser = create_parser(
        "schedule", "Which chunks are sent to whom, on virtual time and unequal links.",
        ("--seeds", 8, "N"), ("--first", 0, "SEED"), ("--seconds", 60.0, "S", "best possible time"),
        ("--kernel-bytes", KERNEL_BYTES, "B", "of each stream, that the kernel has not sent yet"),
        ("--busy-delay", BUSY_DELAY, "S", "for which messages wait on a busy slow link"),
    )  # fmt: skip
    parser.add_argument("--equal", action="store_true", help="make all links like the slowest one")
    args = parser.parse_args(argv)
    devices, _ = SCENARIOS["seed"]
    if args.equal:
        slowest = min(devices, key=lambda device: device[1].up or math.inf)
        devices = [slowest] * len(devices)
    one = partial(run, devices, args.seconds, args.kernel_bytes, args.busy_delay)
    with ProcessPoolExecutor() as pool:
        runs = list(pool.map(one, range(args.first, args.first + args.seeds)))
    result = {name: value for name, value in medians(runs).items() if name != "seed"}
    ratios = [each.ratio for each in runs]
    write(
        args.json,
        {"seconds": args.seconds, **result, "ratios": ratios},
        [*format_table([result]), f"for each seed: {' '.join(f'{ratio:.3f}' for ratio in ratios)}"],
    )
    return 0

"""Simulates a round in the mode ``reduce``: its time, and the bytes of each peer.

    python -m benchmarks reduce_traffic --peers 100 --megabytes 23.5 --links equal --json -

The real exchange machines run on virtual time, on links that carry one piece after another. Bytes
include all messages of the chunk exchange, and are given in model sizes.
"""

import gc
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import partial
from statistics import median

import numpy as np

from benchmarks.harness.link_namespaces import LinkRates
from benchmarks.harness.links_bound import Goodput, average_bound
from benchmarks.harness.results_output import MEGABYTES, PEERS, create_parser, format_table, write
from benchmarks.speed.links import Device, devices_of
from benchmarks.swarm_member import MemberSpec, noise_model, noise_weights
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.membership.overlay_topology import neighbours
from p2pfl_torrent.core.model.chunking import Layout, encode_plain_chunk
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.core.transfer.manifest import ChunkEntry, block_hashes, make_manifest
from p2pfl_torrent.core.transfer.messages import Message, encode_message
from p2pfl_torrent.core.transfer.update_aliases import UpdateAliases
from simulation import Link, SharedLinks, SimulatedNetwork, SimulatedNode
from simulation.simulated_network import sign_as

EQUAL: Device = ("equal", LinkRates(20e6, 20e6))
TIMEOUT = 3600.0  # seconds; no round needs its deadline


@dataclass(frozen=True, slots=True)
class TrafficResult:
    """The results of one round; bytes are in model sizes.

    Attributes:
        ratio: its time divided by the best possible time.
        control: the median of the bytes that a peer received in other messages than pieces.
        complete: whether every peer got an average that lacks nobody.
    """

    seconds: float
    ratio: float
    sent_median: float
    sent_most: float
    received_median: float
    received_most: float
    control: float
    connections_median: float
    connections_most: int
    complete: bool


class CountingNetwork(SimulatedNetwork):
    """Counts the encoded bytes of all messages, and keeps equal chunks only once in memory."""

    def __init__(self, genesis: Genesis, layout: Layout, links: SharedLinks, seed: int) -> None:
        super().__init__(genesis=genesis, layout=layout, links=links, seed=seed)
        self.sent: Counter[PeerId] = Counter()
        self.received: Counter[PeerId] = Counter()
        self._aliases: defaultdict[object, UpdateAliases] = defaultdict(UpdateAliases)
        self._files: dict[bytes, bytes] = {}  # by the hashes of their blocks

    def as_signed(
        self, update: UpdateId, chunk: int, entry: ChunkEntry, node: SimulatedNode
    ) -> bytes:
        """Return a peer's file of a chunk, which its machine has verified."""
        if entry.blocks not in self._files:
            self._files[entry.blocks] = node.read(update, chunk)
        return self._files[entry.blocks]

    def _request(self, fetcher: PeerId, holder: PeerId, message: Message) -> None:
        self._count(fetcher, holder, message, "request")
        super()._request(fetcher, holder, message)

    def _answer(
        self, holder: PeerId, fetcher: PeerId, message: Message, arrives: float | None = None
    ) -> None:
        self._count(holder, fetcher, message, "answer")
        super()._answer(holder, fetcher, message, arrives)

    def _count(self, sender: PeerId, receiver: PeerId, message: Message, stream: str) -> None:
        size = sum(map(len, encode_message(message, self._aliases[sender, receiver, stream])))
        self.sent[sender] += size
        self.received[receiver] += size


def run(devices: Sequence[Device], megabytes: float, group_size: int, seed: int) -> TrafficResult:
    """Simulate one round of peers that all know their uplinks; ``group_size`` 0 is no groups."""
    goodputs = {
        PeerId(f"{index:03} {name}"): Goodput((link.up or 1e9) / 8, (link.down or 1e9) / 8)
        for index, (name, link) in enumerate(devices)
    }
    world = connected_network(goodputs, megabytes, group_size, seed)
    publish_equal_updates(world)
    nodes, size = world.nodes.values(), world.layout.spec.nbytes
    for node in nodes:
        world.run_until(partial(node.closed.__contains__, 1), TIMEOUT)
    connections = [len(node.machine.uploader.fetchers) for node in nodes]
    return TrafficResult(
        seconds=world.now,
        ratio=world.now / average_bound(size, list(goodputs.values())).seconds,
        sent_median=median(world.sent.values()) / size,
        sent_most=max(world.sent.values()) / size,
        received_median=median(world.received.values()) / size,
        received_most=max(world.received.values()) / size,
        control=median(world.received[node.name] - node.payload_bytes for node in nodes) / size,
        connections_median=median(connections),
        connections_most=max(connections),
        complete=all(node.closed[1].closed_by == "complete" for node in nodes),
    )


def connected_network(
    goodputs: dict[PeerId, Goodput], megabytes: float, group_size: int, seed: int
) -> CountingNetwork:
    """Return a network whose peers are connected with their neighbours, and have begun round 1."""
    spec = noise_model(MemberSpec({}, 0, megabytes))
    config = PeerConfig().with_values(
        federate__mode="reduce", federate__client_num=len(goodputs), topology__type="full",
        bittorrent__timeout=TIMEOUT, swarm__seed=seed,
    )  # fmt: skip
    if group_size:
        config = config.with_values(topology__type="groups", topology__group_size=group_size)
    layout = plan_layout(config, spec)
    genesis = Genesis(swarm_terms(config, spec, layout), "run", min(goodputs), "00" * 32)
    links = SharedLinks({peer: Link(each.up, each.down) for peer, each in goodputs.items()})
    world = CountingNetwork(genesis, layout, links, seed)
    start = {tensor.name: np.zeros(tensor.shape, np.float32) for tensor in spec.tensors}
    for peer, goodput in goodputs.items():
        world.add(peer, round(goodput.up)).start = start
    world.members(goodputs)
    for peer, others in neighbours(list(goodputs), genesis.terms.topology, seed).items():
        for other in sorted(others):
            if peer < other:
                world.link(peer, other)
    world.run(0.1)  # for the announced uplinks to arrive
    for peer in goodputs:
        world.feed(peer, ev.RoundOpened(1, start=world.nodes[peer].start_hash))
    return world


def publish_equal_updates(world: SimulatedNetwork) -> None:
    """Let all peers publish the same values, which takes the same traffic and far less memory."""
    layout = world.layout
    noise = noise_weights(layout.spec, np.random.default_rng(0))
    files = [encode_plain_chunk(layout, chunk.index, noise) for chunk in layout.chunks]
    blocks = [block_hashes(data, layout.block_size) for data in files]
    for peer, node in world.nodes.items():
        manifest = make_manifest(
            layout=layout,
            swarm=world.genesis.swarm_id,
            round=1,
            owner=peer,
            base_hash=node.start_hash,
            num_samples=10,
            sizes=[len(data) for data in files],
            ranks=world.rng.sample(range(len(files)), len(files)),
            blocks=blocks,
            sign=sign_as(peer),
        )
        node.keep(manifest, files)
        world.feed(peer, ev.UpdateReady(manifest))


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    what = "A round in the mode reduce on virtual time."
    groups = ("--group-size", 0, "N", "as topology.group_size; 0 for no groups")
    parser = create_parser("reduce_traffic", what, PEERS, MEGABYTES, ("--seed", 0, "S"), groups)
    links = "20 Mbit/s each, or the devices of the benchmark links; default %(default)s"
    parser.add_argument("--links", choices=("equal", "seed"), default="equal", help=links)
    args = parser.parse_args(argv)
    devices = [EQUAL] * args.peers if args.links == "equal" else devices_of("seed", args.peers)
    gc.disable()  # it would search the many long-lived objects again and again
    result = asdict(run(devices, args.megabytes, args.group_size, args.seed))
    write(args.json, {"peers": args.peers, **result}, format_table([result]))
    return 0

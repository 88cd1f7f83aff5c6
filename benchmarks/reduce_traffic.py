"""Simulates a round in the mode ``reduce``: its time, and the bytes of each peer.

    python -m benchmarks reduce_traffic --peers 100 --megabytes 23.5 --links equal --json -

The real exchange machines run on virtual time, as in the benchmark ``schedule``. Bytes include all
messages of the chunk exchange, and are given in model sizes.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import combinations
from statistics import median

import numpy as np

from benchmarks.links import Device, devices_of
from benchmarks.links_bound import Goodput, average_bound
from benchmarks.results_output import MEGABYTES, PEERS, create_parser, format_table, write
from benchmarks.schedule import BUSY_DELAY, KERNEL_BYTES, FairLinks, FairNetwork, publish
from benchmarks.swarm_member import MemberSpec, noise_model
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.genesis import Genesis
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.rounds import exchange_events as ev
from p2pfl_torrent.core.transfer.messages import Message, encode_message
from p2pfl_torrent.core.transfer.update_aliases import UpdateAliases
from testnet.link_namespaces import LinkRates

EQUAL: Device = ("equal", LinkRates(20e6, 20e6))
TIMEOUT = 3600.0  # seconds; no round needs its deadline


@dataclass(frozen=True, slots=True)
class TrafficResult:
    """The results of one round; bytes are in model sizes.

    Attributes:
        ratio: its time divided by the best possible time.
        control: the median of the bytes that a peer received in other messages than pieces.
    """

    seconds: float
    ratio: float
    sent_median: float
    sent_most: float
    received_median: float
    received_most: float
    control: float


class CountingNetwork(FairNetwork):
    """Counts the encoded bytes of all messages."""

    def __init__(self, genesis: Genesis, layout: Layout, links: FairLinks, seed: int) -> None:
        super().__init__(genesis, layout, links, seed, KERNEL_BYTES)
        self.sent: Counter[PeerId] = Counter()
        self.received: Counter[PeerId] = Counter()
        self._aliases: defaultdict[object, UpdateAliases] = defaultdict(UpdateAliases)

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


def run(devices: Sequence[Device], megabytes: float, seed: int) -> TrafficResult:
    """Simulate one round of peers that all know their uplinks."""
    goodputs = {
        PeerId(f"{index:03} {name}"): Goodput((link.up or 1e9) / 8, (link.down or 1e9) / 8)
        for index, (name, link) in enumerate(devices)
    }
    world = connected_network(goodputs, megabytes, seed)
    for index, peer in enumerate(goodputs):
        publish(world, peer, np.random.default_rng([seed, index]))
    nodes, size = world.nodes.values(), world.layout.spec.nbytes
    world.run_until(lambda: all(1 in node.closed for node in nodes), TIMEOUT)
    return TrafficResult(
        seconds=world.now,
        ratio=world.now / average_bound(size, list(goodputs.values())).seconds,
        sent_median=median(world.sent.values()) / size,
        sent_most=max(world.sent.values()) / size,
        received_median=median(world.received.values()) / size,
        received_most=max(world.received.values()) / size,
        control=median(world.received[node.name] - node.payload_bytes for node in nodes) / size,
    )


def connected_network(
    goodputs: dict[PeerId, Goodput], megabytes: float, seed: int
) -> CountingNetwork:
    """Return a network whose peers are all connected, and have begun round 1."""
    spec = noise_model(MemberSpec({}, 0, megabytes))
    config = PeerConfig().with_values(
        federate__mode="reduce", federate__client_num=len(goodputs), topology__type="full",
        bittorrent__timeout=TIMEOUT, swarm__seed=seed,
    )  # fmt: skip
    layout = config.plan_layout(spec)
    genesis = Genesis(config.terms(spec, layout), "run", min(goodputs), "00" * 32)
    world = CountingNetwork(genesis, layout, FairLinks(goodputs, BUSY_DELAY), seed)
    start = {tensor.name: np.zeros(tensor.shape, np.float32) for tensor in spec.tensors}
    for peer, goodput in goodputs.items():
        world.add(peer, round(goodput.up)).start = start
    world.members(goodputs)
    for pair in combinations(goodputs, 2):
        world.link(*pair)
    world.run(0.01)  # for the announced uplinks to arrive
    for peer in goodputs:
        world.feed(peer, ev.RoundOpened(1))
    return world


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    what = "A round in the mode reduce on virtual time."
    parser = create_parser("reduce_traffic", what, PEERS, MEGABYTES, ("--seed", 0, "S"))
    links = "20 Mbit/s each, or the devices of the benchmark links; default %(default)s"
    parser.add_argument("--links", choices=("equal", "seed"), default="equal", help=links)
    args = parser.parse_args(argv)
    devices = [EQUAL] * args.peers if args.links == "equal" else devices_of("seed", args.peers)
    result = asdict(run(devices, args.megabytes, args.seed))
    write(args.json, {"peers": args.peers, **result}, format_table([result]))
    return 0

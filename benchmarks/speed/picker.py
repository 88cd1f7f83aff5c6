"""Measures the picker alone: CPU time to select, receive and verify every block of many updates.

    python -m benchmarks picker --updates 10 --chunks 2000 --json -

There is no network and no hashing: holders with 100, 10 and 1 Mbit/s answer in virtual time. In the
scenario `all`, every holder has every chunk from the start. In `grows`, each update has one holder,
and the others announce its chunks one by one, as in a real swarm. `starved` is like `grows`, but
most chunks are expected to miss the deadline, so importance decides the order.
"""

from __future__ import annotations

import heapq
import random
import time
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field

from benchmarks.harness.results_output import create_parser, format_table, write
from p2pfl_torrent.core.model.chunking import ChunkLayout, Layout
from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.manifest import HASH_BYTES, Manifest, make_manifest
from p2pfl_torrent.core.transfer.messages import REJECT_CANCELLED
from p2pfl_torrent.core.transfer.picker import BlockRequest, Picker, PickerPolicy

BLOCK = 64 << 10
RATES = (12.5e6, 1.25e6, 125e3)  # bytes per second, repeated: 100, 10 and 1 Mbit/s
SCENARIOS = ("all", "grows", "starved")


@dataclass(frozen=True, slots=True)
class PickerResult:
    """The results of one scenario.

    Attributes:
        cpu_seconds: of the picker and this simulation.
        events: calls of the picker that a swarm would make.
        duplicate_ratio: bytes received more than once, divided by all received bytes.
        virtual_seconds: until everything has arrived.
        bound_seconds: the best possible time with these rates.
    """

    scenario: str
    holders: int
    blocks: int
    cpu_seconds: float
    blocks_per_cpu_second: float
    events: int
    duplicate_ratio: float
    virtual_seconds: float
    bound_seconds: float


@dataclass(slots=True)
class _Holder:
    """A holder that answers in order, at its rate."""

    rate: float
    queue: deque[BlockRequest] = field(default_factory=deque)
    busy: bool = False


@dataclass(frozen=True, slots=True)
class _Have:
    at: float
    peer: PeerId
    manifest: Manifest
    chunks: range


def updates(count: int, chunks: int, blocks: int) -> tuple[Layout, list[Manifest]]:
    """Create updates; only their sizes and ranks matter to the picker."""
    layout = Layout(
        ModelSpec(()), tuple(ChunkLayout(k, (), 1) for k in range(chunks)), block_size=BLOCK
    )
    manifests = [
        make_manifest(
            layout=layout,
            swarm=bytes(HASH_BYTES),
            round=1,
            owner=PeerId(f"owner{owner}"),
            base_hash=bytes(HASH_BYTES),
            num_samples=1,
            sizes=[BLOCK * blocks - 100] * chunks,
            ranks=random.Random(owner).sample(range(chunks), chunks),
            blocks=[bytes(HASH_BYTES * blocks)] * chunks,
            sign=lambda _: b"",
        )
        for owner in range(count)
    ]
    return layout, manifests


class _PickerSimulation:
    """A fetcher and its holders in virtual time."""

    def __init__(self, scenario: str, layout: Layout, manifests: list[Manifest], holders: int):
        self.picker = Picker(layout=layout, policy=PickerPolicy(), rng=random.Random(1))
        self.links = {
            PeerId(f"holder{index}"): _Holder(RATES[index % len(RATES)]) for index in range(holders)
        }
        self.events: list[tuple[float, int, PeerId, BlockRequest]] = []
        self.serial = self.calls = self.duplicates = self.total = 0
        self.now = 0.0
        self.manifests = manifests
        payload = sum(manifest.header.payload_bytes for manifest in manifests)
        self.bound = payload / sum(link.rate for link in self.links.values())
        self.haves = sorted(self._haves(scenario, len(layout.chunks)), key=lambda have: -have.at)
        for peer in self.links:
            self.picker.add_holder(peer)
        for manifest in manifests:
            self.picker.add_update(manifest)
        if scenario == "starved":
            self.picker.set_deadline_pressure(0.8)

    def _haves(self, scenario: str, chunks: int) -> Iterator[_Have]:
        """Yield the announcements: all at the start, or spread evenly over half of the exchange."""
        peers, rng = list(self.links), random.Random(2)
        for index, manifest in enumerate(self.manifests):
            owner = peers[index % len(peers)]
            for peer in peers:
                if scenario == "all" or peer == owner:
                    yield _Have(0.0, peer, manifest, range(chunks))
                    continue
                for chunk in range(chunks):
                    at = rng.uniform(0.0, self.bound / 2)
                    yield _Have(at, peer, manifest, range(chunk, chunk + 1))

    def announce(self) -> None:
        """Process the announcements that are due, and request blocks from each sender."""
        while self.haves and self.haves[-1].at <= self.now:
            have = self.haves.pop()
            self.picker.holder_has(have.peer, have.manifest.update, have.chunks)
            self.calls += 1
            self.request_blocks([have.peer])

    def request_blocks(self, peers: Sequence[PeerId]) -> None:
        for peer in peers:
            self.calls += 1
            for request in self.picker.next_requests(peer, self.now):
                self.links[peer].queue.append(request)
            self._serve(peer)

    def _serve(self, peer: PeerId) -> None:
        link = self.links[peer]
        if link.queue and not link.busy:
            request = link.queue.popleft()
            link.busy = True
            self._at(self.now + request.size / link.rate, peer, request)

    def _at(self, when: float, peer: PeerId, request: BlockRequest) -> None:
        self.serial += 1
        heapq.heappush(self.events, (when, self.serial, peer, request))

    def step(self) -> bool:
        """Process the next announcement or piece; return False if there is none."""
        if self.haves and (not self.events or self.haves[-1].at < self.events[0][0]):
            self.now = self.haves[-1].at
            self.announce()
            return True
        if not self.events:
            return False
        self.now, _, peer, request = heapq.heappop(self.events)
        self.calls += 1
        link = self.links[peer]
        link.busy = False
        self.total += request.size
        wanted = self.picker.match_piece(peer, request.number, request.size, self.now)
        outcome = self.picker.finish_piece(wanted, True, self.now) if wanted else None
        self.duplicates += outcome.duplicate_bytes if outcome else request.size
        for cancelled in outcome.cancels if outcome else ():
            self._cancel(cancelled)
        self.picker.next_timeout(self.now)
        self.request_blocks([peer])
        return True

    def _cancel(self, request: BlockRequest) -> None:
        link = self.links[request.peer]
        if request in link.queue:
            link.queue.remove(request)
            self.picker.handle_reject(request.peer, request.number, self.now, REJECT_CANCELLED)
            self.request_blocks([request.peer])

    def missing(self) -> bool:
        return any(not self.picker.held(m.update).complete for m in self.manifests)


def measure(scenario: str, count: int, chunks: int, blocks: int, holders: int) -> PickerResult:
    """Run one scenario from the first announcement to the last block."""
    layout, manifests = updates(count, chunks, blocks)
    began = time.process_time()
    exchange = _PickerSimulation(scenario, layout, manifests, holders)
    while exchange.step():
        pass
    if exchange.missing():
        raise AssertionError(f"{scenario} stopped before everything had arrived")
    cpu = time.process_time() - began
    number = count * chunks * blocks
    return PickerResult(
        scenario,
        holders,
        number,
        cpu,
        number / cpu,
        exchange.calls,
        exchange.duplicates / exchange.total,
        exchange.now,
        exchange.bound,
    )


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    parser = create_parser(
        "picker", "CPU time of the picker, with holders of 100, 10 and 1 Mbit/s.",
        ("--updates", 10, "N"), ("--chunks", 2000, "N", "per update"),
        ("--blocks", 4, "N", "of 64 KiB, per chunk"), ("--holders", 9, "N"),
    )  # fmt: skip
    args = parser.parse_args(argv)
    runs = [
        asdict(measure(scenario, args.updates, args.chunks, args.blocks, args.holders))
        for scenario in SCENARIOS
    ]
    write(args.json, {"runs": runs}, format_table(runs))
    return 0

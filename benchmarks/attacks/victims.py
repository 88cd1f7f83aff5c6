"""Three peers of one process that run rounds until standard input is closed.

    python -m benchmarks.attacks.victims KILOBYTES PAUSE ADMISSION

The first line that it prints contains the first peer's address, without a secret. For each line on
standard input it prints what has happened since the last one. After ``rest`` it first finishes the
current round, and starts the next one only after ``work``.
"""

import itertools
import math
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
import trio
import trio.lowlevel

from benchmarks.swarm_member import next_line, peak_memory
from benchmarks.systems.child import cpu_seconds, print_json
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.core.model.tensors import Array, ModelSpec, TensorSpec
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.user_events import EdgeChanged, PeerDropped
from p2pfl_torrent.peer.node.event_feed import Subscription
from p2pfl_torrent.peer.peer_runner import PeerRunner

PEERS = 3
CHUNKS = 8
ROUNDS = 1_000_000


@dataclass
class RoundTracker:
    """The peers' rounds.

    Attributes:
        reports: of rounds that not all peers have closed yet.
        failures: rounds that were incomplete, or after which models differed.
        begun: the latest round that a peer has begun.
        last: the last round that peers may begin.
    """

    reports: dict[int, list[RoundReport]] = field(default_factory=dict)
    rounds: int = 0
    failures: list[str] = field(default_factory=list)
    begun: int = 0
    last: float = math.inf
    goes_on: trio.Event = field(default_factory=trio.Event)

    async def begin(self, round: int) -> None:
        """Wait until a peer may begin a round."""
        while round > self.last:
            await self.goes_on.wait()
        self.begun = max(self.begun, round)

    async def rest(self) -> None:
        """Allow no further round, and wait until the current one is closed."""
        self.last, self.goes_on = self.begun, trio.Event()
        while self.rounds < self.last:  # noqa: ASYNC110 - there is no event for the end of a round
            await trio.sleep(0.01)

    def work(self) -> None:
        """Allow further rounds."""
        self.last = math.inf
        self.goes_on.set()

    def add_report(self, report: RoundReport) -> None:
        """Add a peer's report, and check the round when all have closed it."""
        of_round = self.reports.setdefault(report.round, [])
        of_round.append(report)
        if len(of_round) < PEERS:
            return
        del self.reports[report.round]
        self.rounds += 1
        for each in of_round:
            whole = each.closed_by == "complete" and len(each.owners) == PEERS
            if not whole or each.completeness < 1 or each.model_hash != of_round[0].model_hash:
                owners = [(owner.owner[-4:], owner.status) for owner in each.owners]
                self.failures.append(f"round {each.round}: {each.closed_by}, {owners}")


def model(kilobytes: float) -> ModelSpec:
    """Return a float32 model with one tensor per chunk."""
    columns = max(1, round(kilobytes * 1000 / CHUNKS / 4 / 64))
    return ModelSpec(tuple(TensorSpec(f"w{k}", "F32", (64, columns)) for k in range(CHUNKS)))


def config(bootstrap: list[str], admission: str) -> PeerConfig:
    """Return a configuration in which all are neighbours, with a deadline of half a minute."""
    return PeerConfig.from_mapping(
        {
            "federate": {"mode": "swarm", "client_num": PEERS, "total_round_num": ROUNDS},
            "bittorrent": {"timeout": 30.0, "linger": 0.0},
            "chunk": {"num_chunks": CHUNKS, "block_size": 1024 * 64, "architecture": "uniform"},
            "topology": {"type": "full"},
            "network": {"bootstrap": bootstrap},
            "security": {"admission": admission},
        }
    )


async def run_rounds(
    node: PeerRunner, spec: ModelSpec, seed: int, pause: float, work: RoundTracker
) -> None:
    """Run rounds without end; what is learned does not matter."""
    rng = np.random.default_rng(seed)
    for round in itertools.count(1):
        await work.begin(round)
        update: dict[str, Array] = {
            tensor.name: rng.standard_normal(tensor.shape, np.float32) for tensor in spec.tensors
        }
        await trio.sleep(pause)
        merged = await node.member.exchange(update, 100, {})
        work.add_report(merged.report)


def _known_to(node: PeerRunner) -> set[str]:
    """Return the peers of which a peer has a record, or with which it exchanges chunks."""
    connection = node.member.connection
    records = connection.membership.machine.member_table
    return {*(record.peer for record in records), *connection.exchange.edges}


def look(
    nodes: Sequence[PeerRunner], events: Sequence[Subscription], work: RoundTracker
) -> dict[str, object]:
    """Return what has happened to the peers."""
    told = [event for feed in events for event in feed.drain()]
    friends = {node.peer_id for node in nodes}
    edges = [event for event in told if isinstance(event, EdgeChanged) and event.change == "closed"]
    spoilt, work.failures = work.failures, []
    return {
        "rounds": work.rounds,
        "spoilt": spoilt,
        "strangers": sum(peer not in friends for node in nodes for peer in _known_to(node)),
        "payload": sum(node.member.statistics().bytes_down for node in nodes),
        "cpu": cpu_seconds(),
        "tasks": trio.lowlevel.current_statistics().tasks_living,
        "dropped": [event.reason for event in told if isinstance(event, PeerDropped)],
        "parted": [edge.neighbour for edge in edges if edge.neighbour in friends],
    }


async def main(kilobytes: float, pause: float, admission: str) -> None:
    """Start the peers, and answer the lines on standard input."""
    spec, work = model(kilobytes), RoundTracker()
    start: dict[str, Array] = {t.name: np.zeros(t.shape, np.float32) for t in spec.tensors}
    nodes: list[PeerRunner] = []
    listening = trio.Event()

    async def one(index: int) -> None:
        addresses = list(nodes[0].addrs) if index else []
        node = PeerRunner(config(addresses, admission), spec, start, lambda _: listening.set())
        nodes.append(node)
        async with node.run():
            await run_rounds(node, spec, index, pause, work)

    async with trio.open_nursery() as nursery:
        for index in range(PEERS):
            nursery.start_soon(one, index)
            await listening.wait()
            await trio.lowlevel.checkpoint()
        while work.rounds < 1:  # noqa: ASYNC110 - there is no event for the end of a round
            await trio.sleep(0.01)
        events = [node.feed.subscribe(backlog=100_000) for node in nodes]
        first, chunks = nodes[0], len(plan_layout(config([], admission), spec).chunks)
        print_json(
            address=first.local.addrs[0], swarm=first.member.statistics().swarm, chunks=chunks
        )
        with peak_memory() as peak:
            while line := (await next_line()).strip():
                if line == "rest":
                    await work.rest()
                elif line == "work":
                    work.work()
                print_json(**look(nodes, events, work), peak=peak.bytes)
                peak.bytes = 0
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    trio.run(main, float(sys.argv[1]), float(sys.argv[2]), sys.argv[3])

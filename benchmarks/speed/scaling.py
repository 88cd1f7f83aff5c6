"""Simulates the mode ``auto`` among more devices than one machine can run, beside a server.

    python -m benchmarks scaling --devices 100 --json -

The real round runs on virtual time, with the links of ``benchmarks links``. To save time, the
model, its blocks and the links are divided by the same factor. All messages take bandwidth, and
each device has one core for messages and one for arithmetic. A message is charged the CPU time that
it really takes, and arithmetic the time measured at full size. Devices know their uplinks. The
server has the best link, sends the same layers both ways, and is charged only for arithmetic.
"""

import gc
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from statistics import fmean, median
from typing import Any

import numpy as np

from benchmarks.codings import COLUMNS, NoiseLearner
from benchmarks.harness.cpu_costs import CpuCosts, measure_costs
from benchmarks.harness.learning_run import LearningRun
from benchmarks.harness.link_namespaces import LinkRates
from benchmarks.harness.results_output import create_parser, format_table, write
from benchmarks.harness.uneven_links import UnevenLinks
from benchmarks.learning.scaled_links import scaled
from benchmarks.speed.links import devices_of
from p2pfl_torrent.config.chunk_plan import plan_layout, with_stages
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.core.adaptation.uplink_rules import FAST_MODEL_SECONDS
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.model.chunking import cut_evenly
from p2pfl_torrent.core.model.codecs import CODECS
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec, model_hash
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.reports import owner_reports
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.core.transfer.manifest import Level
from p2pfl_torrent.core.transfer.messages import Message, Piece, encode_message
from simulation import Link, SimulatedNetwork, SimulatedNode
from simulation.run_settings import configure, resolve_auto
from simulation.simulated_network import SimulatedStream

TRAINING = 30.0  # seconds
ROUNDS = 2  # the last one is timed


@dataclass(frozen=True, slots=True)
class ScalingResult:
    """The results of the timed round.

    Attributes:
        seconds: from the end of training until the last device has its new weights.
        depth: the mean share of an update's bytes that counted.
        control_kb: of other messages than pieces, received by the median device.
        message_seconds: the CPU time for messages at the busiest device.
    """

    topology: str
    seconds: float
    depth: float
    control_kb: float
    message_seconds: float
    complete: bool
    models_equal: bool


class ChargingNetwork(SimulatedNetwork):
    """A network on which messages and jobs take CPU time, and all messages take bandwidth.

    Args:
        scale: of the model and the links, relative to the real ones.

    Attributes:
        control_bytes, message_seconds: for each peer, what it has received and spent on it.
    """

    def __init__(self, costs: CpuCosts, scale: float, **arguments: Any) -> None:
        super().__init__(**arguments)
        self.control_bytes: Counter[PeerId] = Counter()
        self.message_seconds: defaultdict[PeerId, float] = defaultdict(float)
        self._costs, self._scale = costs, scale
        self._inboxes: defaultdict[PeerId, deque[Callable[[], None]]] = defaultdict(deque)

    def _answer(
        self, holder: PeerId, fetcher: PeerId, message: Message, arrives: float | None = None
    ) -> None:
        if not isinstance(message, Piece):
            size = sum(map(len, encode_message(message)))
            self.control_bytes[fetcher] += size
            _, arrives = self.links.carry(holder, fetcher, round(size * self._scale), self.now)
        super()._answer(holder, fetcher, message, arrives)

    def _arrive(
        self, node: SimulatedNode, event: ev.ExchangeEvent, stream: SimulatedStream | None
    ) -> None:
        inbox = self._inboxes[node.name]
        inbox.append(partial(super()._arrive, node, event, stream))
        if len(inbox) == 1:
            self._handle_first(node.name)

    def _handle_first(self, peer: PeerId) -> None:
        """Handle a peer's first message, which stays in its inbox for as long as that takes."""
        inbox, began = self._inboxes[peer], time.thread_time()
        inbox[0]()
        seconds = self._costs.message or time.thread_time() - began
        self.message_seconds[peer] += seconds

        def go_on() -> None:
            inbox.popleft()
            if inbox:
                self._handle_first(peer)

        self.at(self.now + seconds, go_on)

    def _start_job(self, node: SimulatedNode, job: ev.Job) -> None:
        seconds = 0.0
        if isinstance(job, ev.AverageChunks) and job.level is not Level.COPY:
            for task in job.tasks:
                each = len(task.sources) * self._costs.source + self._costs.average
                seconds += each * self.layout.chunks[task.chunk].payload_bytes / self._scale
        self.later(node, seconds, partial(super()._start_job, node, job))


class ScaledSwarm:
    """A swarm of the mode ``auto`` whose model, blocks and links are divided by a factor.

    Args:
        settings: they replace what ``auto`` chooses.
    """

    def __init__(
        self,
        rates: Sequence[LinkRates],
        settings: Mapping[str, Any],
        model_bytes: int,
        factor: int,
        costs: CpuCosts,
    ) -> None:
        chosen = resolve_auto(
            {"federate.mode": "auto", "federate.client_num": len(rates)}, len(rates)
        )
        self.config = config = configure({**chosen, **settings})
        spec = _model(model_bytes // factor)
        chunks = len(plan_layout(config, _model(model_bytes)).chunks)  # as many as at full size
        cut = cut_evenly(spec, num_chunks=chunks, block_size=config.chunk.block_size // factor)
        self.layout = with_stages(config, cut)
        self.start = {"w": np.zeros(spec.tensors[0].shape, np.float32)}
        self._scale, self._costs = spec.nbytes / model_bytes, costs
        self.links = _links(rates, self._scale)
        start_hash = model_hash(spec, self.start).hex()
        self._genesis = Genesis(
            swarm_terms(config, spec, self.layout), "run", min(self.links), start_hash
        )

    def uplinks(self) -> dict[PeerId, int]:
        """Return what perfect probes would find."""
        fastest = self.layout.spec.nbytes / FAST_MODEL_SECONDS
        return {peer: round(min(link.up, fastest)) for peer, link in self.links.items()}

    def make_network(self, closed: object, missed: object) -> ChargingNetwork:
        """Return the network for a ``LearningRun``."""
        return ChargingNetwork(
            self._costs, self._scale, genesis=self._genesis, layout=self.layout,
            links=UnevenLinks(self.links), on_closed=closed, on_missed=missed,
        )  # fmt: skip


class ShortRun(LearningRun):
    """Ends before the last round, which would be exact."""

    def _is_over(self) -> bool:
        return len(self.outcomes) >= ROUNDS * len(self.learners)


def measure(
    devices: int, model_bytes: int, costs: CpuCosts, factor: int, group_size: int | None = None
) -> ScalingResult:
    """Simulate a swarm.

    Args:
        group_size: 0 for no groups; None for the choice of ``auto``.
    """
    chosen: dict[str, object] = {"federate.total_round_num": ROUNDS + 1}
    if group_size is not None:
        chosen["topology.type"] = "groups" if group_size else "full"
        chosen |= {"topology.group_size": group_size} if group_size else {}
    swarm = ScaledSwarm(_rates(devices), chosen, model_bytes, factor, costs)
    layout, seconds = swarm.layout, TRAINING + (costs.update + costs.step) * model_bytes
    learners = {peer: NoiseLearner(index, seconds) for index, peer in enumerate(swarm.links)}
    run = ShortRun(swarm.make_network, learners, swarm.start, uplinks=swarm.uplinks())
    run.run()
    world = run.world
    assert isinstance(world, ChargingNetwork)
    before, after = (max(o.at for o in run.outcomes if o.round == n) for n in (ROUNDS - 1, ROUNDS))
    closes = [node.closed[ROUNDS] for node in world.nodes.values()]
    return ScalingResult(
        topology=swarm.config.topology.type,
        seconds=after - before - TRAINING,
        depth=fmean(each.depth for c in closes for each in owner_reports(c, layout, set())),
        control_kb=median(world.control_bytes.values()) / ROUNDS / 1e3,
        message_seconds=max(world.message_seconds.values()) / ROUNDS,
        complete=all(close.closed_by == "complete" for close in closes),
        models_equal=len({(o.round, o.model_hash) for o in run.outcomes}) == ROUNDS,
    )


def server_seconds(devices: int, model_bytes: int, costs: CpuCosts) -> float:
    """Return the time of an exchange through the server, which averages updates as they arrive."""
    links = UnevenLinks(_links(_rates(devices), 1.0))
    server, *clients = links.links
    size = round(CODECS["progressive"].usual_share() * model_bytes)
    now = costs.update * model_bytes
    arrivals = [links.carry(client, server, size, now)[1] for client in clients]
    for arrival in sorted([now, *arrivals]):
        now = max(now, arrival) + costs.source * model_bytes
    now += costs.average * model_bytes
    slowest_first = sorted(clients, key=lambda client: links.links[client].down)
    last = max(links.carry(server, client, size, now)[1] for client in slowest_first)
    return last + costs.step * model_bytes


def _model(nbytes: int) -> ModelSpec:
    return ModelSpec((TensorSpec("w", "F32", (nbytes // 4 // COLUMNS, COLUMNS)),))


def _rates(devices: int) -> list[LinkRates]:
    return [rates for _, rates in devices_of("seed", devices)]


def _links(rates: Sequence[LinkRates], scale: float) -> dict[PeerId, Link]:
    return {PeerId(f"peer-{index:03}"): scaled(each, scale) for index, each in enumerate(rates)}


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    parser = create_parser(
        "scaling", "the time of an exchange in the mode auto, on virtual time, beside a server",
        ("--devices", 100, "N"), ("--megabytes", 18.0, "M", "of the model"),
        ("--factor", 16, "N", "by which the model and the links are smaller; a power of 2"),
    )  # fmt: skip
    parser.add_argument(
        "--group-size", type=int, metavar="N", help="0 for no groups; default: as auto chooses"
    )
    args = parser.parse_args(argv)
    if args.devices < 2:
        parser.error("--devices must be at least 2")
    costs, model_bytes = measure_costs(), round(args.megabytes * 1e6)
    gc.disable()  # a collection would be charged to one message
    try:
        result = measure(args.devices, model_bytes, costs, args.factor, args.group_size)
    finally:
        gc.enable()
    server = server_seconds(args.devices, model_bytes, costs)
    row = {**asdict(result), "server_seconds": server, "over_server": result.seconds / server}
    write(args.json, {"devices": args.devices, "costs": asdict(costs), **row}, format_table([row]))
    return 0

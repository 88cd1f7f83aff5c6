"""Compares the time of an exchange with three modes and codecs, for three kinds of swarm.

    python -m benchmarks codings --swarm hospitals --json -

The real round runs on virtual time, in which coding and averaging take almost none. The model, its
blocks and the links are all divided by the same factor, to save CPU time. The first round is not
counted, because peers know nothing about the links yet.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from statistics import fmean

import numpy as np

from benchmarks.harness.learning_run import LearningRun
from benchmarks.harness.link_namespaces import LinkRates
from benchmarks.harness.results_output import create_parser, format_table, write
from benchmarks.harness.uneven_links import UnevenLinks
from benchmarks.learning.scaled_links import scaled
from benchmarks.speed.links import MBIT, devices_of
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.config.open_keys import Settings
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.tensors import Arrays, ModelSpec, TensorSpec, model_hash
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.reports import owner_reports
from p2pfl_torrent.core.terms.genesis import Genesis
from simulation import MeasureChanges, SimulatedNetwork
from simulation.run_settings import configure

COLUMNS = 256  # of the model's only tensor; int8 has a scale for each row

SWARMS: dict[str, tuple[float, list[LinkRates]]] = {
    "hospitals": (45e6, [LinkRates(30 * MBIT, 30 * MBIT)] * 5),
    "workstations": (45e6, [LinkRates(1000 * MBIT, 1000 * MBIT)] * 20),
    "devices": (23.5e6, [rates for _, rates in devices_of("seed", 9)]),
}
"""The bytes of the model, and the link of each peer."""

CODINGS: dict[str, Settings] = {
    "swarm, int8": {"chunk.compression": "int8"},
    "reduce": {"federate.mode": "reduce"},
    "reduce, progressive": {"federate.mode": "reduce", "chunk.compression": "progressive"},
}


@dataclass(frozen=True, slots=True)
class CodingResult:
    """The means of the rounds after the first.

    Attributes:
        seconds: of a round, without its training.
        depth: the share of an update's bytes that counted, if it is progressive.
    """

    seconds: float
    depth: float
    models_equal: bool


class NoiseLearner:
    """Adds noise to the weights instead of training them."""

    def __init__(self, seed: int, seconds: float) -> None:
        self._rng = np.random.default_rng(seed)
        self._seconds = seconds

    def train(self, round: int, start: Arrays) -> tuple[Arrays, int]:
        noise = self._rng.standard_normal(start["w"].shape, np.float32)
        return {"w": np.add(start["w"], noise)}, 1

    def ranks(self, layout: Layout, trained: Arrays, changes: MeasureChanges) -> list[int]:
        return [int(rank) for rank in self._rng.permutation(len(layout.chunks))]

    def training_seconds(self, round: int) -> float:
        return self._seconds


def measure(swarm: str, coding: str, training: float, rounds: int, factor: int) -> CodingResult:
    """Run one swarm, with a model and links that are ``factor`` times smaller."""
    model_bytes, rates = SWARMS[swarm]
    shape = (round(model_bytes / factor / 4 / COLUMNS), COLUMNS)
    spec, start = ModelSpec((TensorSpec("w", "F32", shape),)), {"w": np.zeros(shape, np.float32)}
    scale = spec.nbytes / model_bytes
    links = {PeerId(f"peer-{index}"): scaled(each, scale) for index, each in enumerate(rates)}
    sizes = {
        "federate.client_num": len(links),
        "federate.total_round_num": rounds + 1,  # the last round is exact, and is not counted
        "chunk.block_size": PeerConfig().chunk.block_size // factor,
    }
    config = configure({**sizes, **CODINGS[coding]})
    layout = plan_layout(config, spec)
    genesis = Genesis(
        swarm_terms(config, spec, layout), "run", "peer-0", model_hash(spec, start).hex()
    )
    run = LearningRun(
        lambda closed, missed: SimulatedNetwork(
            genesis=genesis,
            layout=layout,
            links=UnevenLinks(links),
            on_closed=closed,
            on_missed=missed,
        ),
        {peer: NoiseLearner(index, training) for index, peer in enumerate(links)},
        start,
        uplinks={peer: round(link.up) for peer, link in links.items()},
    )
    run.run()
    first, last = (max(o.at for o in run.outcomes if o.round == n) for n in (1, rounds))
    closes = [c for n, c in run.world.nodes[PeerId("peer-0")].closed.items() if 1 < n <= rounds]
    return CodingResult(
        seconds=(last - first) / (rounds - 1) - training,
        depth=fmean(each.depth for c in closes for each in owner_reports(c, layout, set())),
        models_equal=len({(o.round, o.model_hash) for o in run.outcomes}) == rounds + 1,
    )


def main(argv: Sequence[str]) -> int:
    """Measure one swarm with each coding, and print the results."""
    parser = create_parser(
        "codings", "the time of an exchange with swarm and int8, reduce, and progressive updates",
        ("--training", 30.0, "SECONDS"), ("--rounds", 2, "N", "at least 2"),
        ("--factor", 64, "N", "by which the model and the links are smaller; a power of 2"),
    )  # fmt: skip
    parser.add_argument("--swarm", choices=SWARMS, default="hospitals")
    args = parser.parse_args(argv)
    if args.rounds < 2:
        parser.error("--rounds must be at least 2, because the first round is not counted")
    results = {c: measure(args.swarm, c, args.training, args.rounds, args.factor) for c in CODINGS}
    rows = [{"coding": coding, **asdict(result)} for coding, result in results.items()]
    write(args.json, {"swarm": args.swarm, "rows": rows}, format_table(rows))
    return 0

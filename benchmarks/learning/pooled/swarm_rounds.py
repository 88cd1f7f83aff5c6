"""Runs a swarm's rounds without sockets: only their arithmetic, or all of it on virtual time."""

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random

import numpy as np

from benchmarks.harness.learning_run import LearningRun, Outcome
from benchmarks.harness.simulated_learner import Learner
from benchmarks.harness.uneven_links import UnevenLinks
from benchmarks.learning.pooled.site_loop import SiteLearner
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.core.model.adam_correction import SIZES, ScaledWeights, sizes_to_send
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.chunking import Layout, TensorSlice, slice_of
from p2pfl_torrent.core.model.own_tensors import as_own, own_part
from p2pfl_torrent.core.model.robust_rules import weighted_row_mean
from p2pfl_torrent.core.model.server_optimizers import Step, first_state, state_spec
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, model_hash
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.privacy.private_change import privatize
from p2pfl_torrent.core.secure_sums.fixed_point import FixedPoint
from p2pfl_torrent.core.terms.genesis import Genesis
from simulation import Link, SimulatedNetwork

Updates = Sequence[tuple[Arrays, int]]
"""Each site's trained weights, and its weight in the average."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A site is killed halfway through a round's training, and may restart a round later."""

    site: int
    round: int
    restarts: bool


def compute(config: PeerConfig, spec: ModelSpec, start: Arrays, sites: Sequence[Learner]) -> Arrays:
    """Return the final weights if every update arrives in full.

    Scaling, noise, the fixed point of secure sums, the mean and the outer step are the code of
    real peers. There are no messages, and no masks, which cancel exactly.
    """
    layout = plan_layout(config, spec)
    rng = Random(config.swarm.seed)
    terms = swarm_terms(config, spec, layout)
    rule = make_aggregator(config.federate.aggregator, terms.aggregation)
    whole = state_spec(layout, rule.optimizer)
    state = first_state(whole, start)
    kept: dict[Learner, dict[str, Array]] = {}

    def write(part: TensorSlice, values: Array) -> None:
        slice_of(state[whole.tensors[part.tensor].name], part)[...] = values

    for round in range(1, config.federate.total_round_num + 1):
        drawn = rng.sample(sites, int(len(sites) * (config.federate.sample or 1)))
        before = state
        trained = {s: s.train(round, before | kept.get(s, {})) for s in sites if s in drawn}
        updates = list(trained.values())
        if terms.adam_correction:
            updates = [
                (_scaled(spec, before | kept.get(site, {}), *update, len(drawn)), update[1])
                for site, update in trained.items()
            ]
        if noise := terms.privacy:
            updates = [(privatize(spec, u, before, noise, rng.randbytes), 1) for u, _ in updates]
        sums = terms.secure_sums
        code = FixedPoint(layout, len(updates), sums.range) if sums else None
        kept = {site: _kept(code, layout, before, *update) for site, update in trained.items()}
        step = Step(layout, rule.optimizer, before, is_unchanged=lambda tensor: False)
        state = {name: array.copy() for name, array in before.items()}
        for chunk in layout.chunks:
            step.take(chunk, _average(code, layout, chunk.index, before, updates), write)
    return {tensor.name: state[tensor.name] for tensor in spec.tensors}


def _scaled(spec: ModelSpec, start: Arrays, update: Arrays, weight: int, sites: int) -> Arrays:
    scaled = ScaledWeights(spec, start, update, weight, sites)
    return {**update, **scaled, SIZES: sizes_to_send(update, weight)}


def _kept(
    code: FixedPoint | None, layout: Layout, start: Arrays, update: Arrays, weight: int
) -> dict[str, Array]:
    """Return what a site keeps of its update for the next round, as ``KeptTensors`` does."""
    controls = {name: update[name] for name in layout.spec.controls}
    if code:
        controls = {name: code.as_summed(update[name], start[name], weight) for name in controls}
    return as_own(controls | own_part(update))


def _average(
    code: FixedPoint | None, layout: Layout, chunk: int, start: Arrays, updates: Updates
) -> list[Array]:
    if code:
        words = [code.encode(chunk, arrays, start, weight) for arrays, weight in updates]
        means = code.decode(chunk, np.sum(words, axis=0, dtype=np.uint32), start, len(updates))
        assert means is not None
        return means
    means = []
    for rows in zip(*(layout.slices(arrays, chunk) for arrays, _ in updates), strict=True):
        matrix = np.array([row.ravel() for row in rows], np.float64)
        mean = weighted_row_mean(matrix, [weight for _, weight in updates])
        means.append(mean.reshape(rows[0].shape).astype(rows[0].dtype))
    return means


def simulate(
    config: PeerConfig,
    spec: ModelSpec,
    start: Arrays,
    sites: Sequence[SiteLearner],
    links: Sequence[Link],
    fault: Fault | None = None,
) -> Arrays:
    """Return the final weights after the real exchange on these links. This takes far longer."""
    layout = plan_layout(config, spec)
    whole = state_spec(layout, make_aggregator(config.federate.aggregator).optimizer)
    initial = model_hash(whole, first_state(whole, start))
    genesis = Genesis(swarm_terms(config, spec, layout), "run", "peer-0", initial.hex())
    peers = {PeerId(f"peer-{index}"): link for index, link in enumerate(links)}

    def on_outcome(outcome: Outcome, model: Arrays) -> None:
        if not fault or (outcome.peer, outcome.round + 1) != (f"peer-{fault.site}", fault.round):
            return
        sites[fault.site].restart()
        seconds = sites[fault.site].training_seconds(fault.round)
        run.world.at(outcome.at + 0.5 * seconds, lambda: run.kill(outcome.peer))
        if fault.restarts:
            run.world.at(outcome.at + 1.5 * seconds, lambda: run.restart(outcome.peer))

    run: LearningRun = LearningRun(
        lambda closed, missed: SimulatedNetwork(
            genesis=genesis,
            layout=layout,
            links=UnevenLinks(peers),
            seed=config.swarm.seed,
            on_closed=closed,
            on_missed=missed,
        ),
        dict(zip(peers, sites, strict=True)),
        start,
        on_outcome,
        uplinks={peer: round(link.up) for peer, link in peers.items()},
    )
    run.run()
    return run.models[PeerId("peer-0")]

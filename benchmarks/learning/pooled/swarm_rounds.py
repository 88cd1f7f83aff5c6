"""Runs a swarm's rounds without sockets: only their arithmetic, or all of it on virtual time."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

import numpy as np

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.genesis import Genesis, Terms
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.chunking import Layout, TensorSlice, slice_of
from p2pfl_torrent.core.model.robust_rules import weighted_row_mean
from p2pfl_torrent.core.model.server_optimizers import Step
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, model_hash
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.privacy.private_change import privatize
from p2pfl_torrent.core.secure_sums.fixed_point import FixedPoint
from p2pfl_torrent.simulation import Learner, LearningRun, Link, SimulatedNetwork
from p2pfl_torrent.simulation.simulated_links import UnevenLinks

Updates = Sequence[tuple[Arrays, int]]
"""Each site's trained weights, and its weight in the average."""


def compute(config: PeerConfig, spec: ModelSpec, start: Arrays, sites: Sequence[Learner]) -> Arrays:
    """Return the final weights if every update arrives in full.

    Noise, the fixed point of secure sums, the mean and the outer step are the code of real peers.
    There are no messages, and no masks, which cancel exactly.
    """
    layout, rng = config.plan_layout(spec), Random(config.swarm.seed)
    terms = config.terms(spec, layout)
    rule = make_aggregator(config.federate.aggregator, terms.aggregation)
    state, tensors = rule.first_state(spec, start), rule.state_spec(spec).tensors
    weights = {tensor.name: state[tensor.name] for tensor in spec.tensors}

    def write(part: TensorSlice, values: Array) -> None:
        slice_of(state[tensors[part.tensor].name], part)[...] = values

    for round in range(1, config.federate.total_round_num + 1):
        drawn = rng.sample(sites, int(len(sites) * (config.federate.sample or 1)))
        updates = [site.train(round, weights) for site in sites if site in drawn]
        if noise := terms.privacy:
            updates = [(privatize(spec, u, weights, noise, rng.randbytes), 1) for u, _ in updates]
        step = Step(layout, rule.optimizer, state, is_unchanged=lambda tensor: False)
        state = {name: array.copy() for name, array in state.items()}
        for chunk in layout.chunks:
            step.take(chunk, _average(terms, layout, chunk.index, weights, updates), write)
        weights = {name: state[name] for name in weights}
    return weights


def _average(
    terms: Terms, layout: Layout, chunk: int, start: Arrays, updates: Updates
) -> list[Array]:
    if terms.secure_sums:
        code = FixedPoint(layout, len(updates), terms.secure_sums.range)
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
    sites: Sequence[Learner],
    links: Sequence[Link],
) -> Arrays:
    """Return the final weights after the real exchange on these links. This takes far longer."""
    layout, rule = config.plan_layout(spec), make_aggregator(config.federate.aggregator)
    initial = model_hash(rule.state_spec(spec), rule.first_state(spec, start))
    genesis = Genesis(config.terms(spec, layout), "run", "peer-0", initial.hex())
    peers = {PeerId(f"peer-{index}"): link for index, link in enumerate(links)}
    run = LearningRun(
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
        uplinks={peer: round(link.up) for peer, link in peers.items()},
    )
    run.run()
    return run.models[PeerId("peer-0")]

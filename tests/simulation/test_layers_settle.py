"""Sites that reach their own target in each round must settle, however few bytes they send."""

from itertools import pairwise

import numpy as np
import pytest

from benchmarks.harness.learning_run import LearningRun
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.core.exchange.route import OfferedFiles
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec, model_hash
from p2pfl_torrent.core.routes.everybody import EverybodyRoute
from p2pfl_torrent.core.routes.reduce.committee_route import CommitteeRoute
from p2pfl_torrent.core.terms.genesis import Genesis
from simulation import Link, SharedLinks, SimulatedNetwork
from simulation.run_settings import configure

SHAPE = (100, 120)
MODEL = ModelSpec((TensorSpec("w", "F32", SHAPE),))
START = {"w": np.zeros(SHAPE, np.float32)}
ROUNDS = 12

SITES = {  # their depths, how far their targets differ, and whether each trains its own values
    "two with 0.2 %": ([1, 1], 0, False),
    "two with 1 %": ([3, 3], 0, False),
    "ten with 1 %": ([3] * 10, 0, False),
    "one of three with 0.2 %": ([1, 7, 7], 0, False),
    "it alone trains a third": ([1, 7, 7], 0, True),
    "targets differ": ([7] * 10, 1, False),
    "targets differ, three with 0.2 %": ([1] * 3 + [7] * 7, 1, False),
}
REDUCE = {"federate.mode": "reduce"}
SETTINGS = {
    "reduce": REDUCE,
    "swarm": {},
    "groups": REDUCE | {"topology.type": "groups", "topology.group_size": 3},
    "overlap": REDUCE | {"federate.overlap": True},
    "nesterov": REDUCE | {"federate.aggregator": "nesterov"},
}


class Site:
    def __init__(self, target, trains):
        self.target, self.trains = target, trains

    def train(self, round, start):
        return {"w": np.where(self.trains, self.target, start["w"])}, 10

    def ranks(self, layout, trained, changes):
        return list(range(len(layout.chunks)))

    def training_seconds(self, round):
        return 1.0


def distances(sites, settings, monkeypatch, rounds=ROUNDS):
    """Return the distance from the mean target after each round, as a share of that at first."""
    depths, spread, is_divided = sites
    rng, names = np.random.default_rng(0), [str(k) for k in range(len(depths))]
    targets = rng.standard_normal(SHAPE) + spread * rng.standard_normal((len(names), *SHAPE))
    owners = np.arange(SHAPE[0])[:, None] * len(names) // SHAPE[0]
    for route in (CommitteeRoute, EverybodyRoute):  # as links would that carry no more than this
        monkeypatch.setattr(
            route, "choose_offer", lambda r, *_: OfferedFiles([depths[int(r.local)]])
        )
    usual = {"chunk.compression": "progressive", "chunk.num_chunks": 2, "topology.type": "full"}
    sizes = {"federate.client_num": len(names), "federate.total_round_num": rounds}
    config = configure(usual | sizes | settings)
    layout, goal, found = plan_layout(config, MODEL), targets.mean(axis=0), {}
    genesis = Genesis(
        swarm_terms(config, MODEL, layout), "run", "0", model_hash(MODEL, START).hex()
    )
    links = SharedLinks(dict.fromkeys(names, Link(1e8, 1e8)))

    def measure(outcome, model):
        found[outcome.round] = np.linalg.norm(model["w"] - goal) / np.linalg.norm(goal)

    LearningRun(
        lambda closed, missed: SimulatedNetwork(
            genesis=genesis, layout=layout, links=links, seed=0, on_closed=closed, on_missed=missed
        ),
        {
            name: Site(targets[k].astype(np.float32), (owners == k) | (not is_divided))
            for k, name in enumerate(names)
        },
        START,
        measure,
    ).run()
    return list(found.values())


@pytest.mark.thorough
@pytest.mark.parametrize("settings", SETTINGS)
@pytest.mark.parametrize(
    "sites",
    [pytest.param(k, marks=[pytest.mark.slow] if len(v[0]) > 3 else []) for k, v in SITES.items()],
)
def test_the_model_comes_closer_and_is_never_further_than_at_first(sites, settings, monkeypatch):
    found = distances(SITES[sites], SETTINGS[settings], monkeypatch)

    assert max(found) < 1
    assert found[-1] < found[0]


@pytest.mark.thorough
def test_with_one_target_every_round_comes_closer(monkeypatch):
    found = distances(SITES["two with 1 %"], REDUCE, monkeypatch)

    assert all(later < earlier for earlier, later in pairwise(found))
    assert found[-1] < 0.3

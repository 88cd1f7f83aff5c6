"""Runs one federation of an experiment on virtual time, under one condition and with one seed."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from functools import partial
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks.learning.task_learner import TaskLearner
from benchmarks.learning.tasks import TASKS, LearningTask
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.genesis import Genesis, RoundTerms, Terms, TopologyTerms
from p2pfl_torrent.core.model.aggregators import AggregationTerms, Aggregator, make_aggregator
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.compression import Compression
from p2pfl_torrent.core.model.control_variates import without_controls
from p2pfl_torrent.core.model.tensors import Arrays, model_hash
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.rounds import exchange_events as ev
from p2pfl_torrent.core.rounds.exchange_state import ExchangePolicy
from p2pfl_torrent.core.transfer.picker import PickerPolicy
from p2pfl_torrent.learning.sgd import SGD
from p2pfl_torrent.simulation import (
    LearningRun,
    Link,
    Outcome,
    SharedLinks,
    SimulatedNetwork,
    SimulatedNode,
)

WINDOW = 60.0  # virtual seconds that an exchange may take
TRAINING = 10.0
ROOM = 3.0  # times the needed rate of a link, if the deadline should not matter
KILL_WINDOW = WINDOW / ROOM  # seconds in which peers are killed: the usual time of an exchange
DOWN = 30.0  # virtual seconds until a killed peer is restarted
PATIENT = 100.0  # factor of the deadline if all peers are waited for
ATTACK_FACTOR = 5.0  # factor of an attacker's reversed update


@dataclass(frozen=True, slots=True)
class Condition:
    """The settings of a run. The default of each is that of the product, or nothing special.

    Attributes:
        scheme: how the data is divided among the peers.
        order: how each owner ranks its chunks, see ``TaskLearner``.
        ages: whether ranks are multiplied by the rounds since a chunk was last merged.
        selection: how chunks are picked, as in the configuration.
        fraction: share of the others' updates that can arrive before the deadline; 1 for all.
        fill, fill_decay, fill_max_age: what replaces a chunk that has not arrived.
        aggregator, server_lr, server_beta1: as in the configuration.
        clip_norm: as in the configuration.
        proximal: mu of the proximal term in the loss.
        plain_lr: learning rate of plain SGD instead of the task's optimizer; 0 for the latter.
        epochs: of the training in each round; 0 for the task's default.
        chunks: number of chunks of the model.
        killed: share of the peers that are killed at random in each round and restarted.
        attackers: share of the peers that send reversed updates, five times as large.
        compression: codec of the chunks, with ``delta`` relative to the start of the round.
        mode, fragment_share, topology: as in the configuration.
        slow: share of the peers whose links are ``slower`` times slower.
        lagging: share of the peers whose training takes ``slower`` times as long.
        patient: whether all peers are waited for.
        overlap: whether a round is exchanged while the next one is trained.
    """

    task: str = "mnist"
    scheme: str = "dirichlet(0.3)"
    peers: int = 10
    rounds: int = 20
    order: str = "change"
    ages: bool = True
    selection: str = "rarest_first"
    fraction: float = 1.0
    fill: str = "last"
    fill_decay: float = 1.0
    fill_max_age: int = 5
    chunks: int = 20
    aggregator: str = "fedavg"
    killed: float = 0.0
    attackers: float = 0.0
    compression: str = "none"
    delta: bool = False
    topk_share: float = 1.0
    mode: str = "swarm"
    fragment_share: float = 1.0
    topology: str = "full"
    slow: float = 0.0
    lagging: float = 0.0
    slower: float = 10.0
    patient: bool = False
    overlap: bool = False
    server_lr: float = 0.01
    server_beta1: float = 0.9
    clip_norm: float = 0.0
    proximal: float = 0.0
    plain_lr: float = 0.0
    epochs: int = 0


@dataclass(frozen=True, slots=True)
class RunResult:
    """The results of a run. Lists have one entry per round, averaged over the peers.

    Attributes:
        accuracy: of the merged models on the test set, for honest peers only.
        seconds: virtual time since the start when half of the peers had merged the round.
        models: number of different models among the peers.
        payload_bytes: received by a peer in the whole run.
        cpu_seconds: of this process, including evaluation.
    """

    condition: Condition
    seed: int
    accuracy: list[float]
    seconds: list[float]
    completeness: list[float]
    models: list[int]
    payload_bytes: float
    cpu_seconds: float

    def as_json(self) -> dict[str, Any]:
        """Return the results for a file, with only those settings that differ from the default."""
        usual = Condition()
        changed = {
            name: value
            for name, value in asdict(self.condition).items()
            if value != getattr(usual, name)
        }
        return {**asdict(self), "condition": changed}


def flipped(start: Arrays, trained: Arrays) -> Arrays:
    """Reverse an update, and make it five times as large."""
    return {
        name: np.subtract(start[name], ATTACK_FACTOR * np.subtract(array, start[name])).astype(
            array.dtype
        )
        for name, array in trained.items()
    }


def run(condition: Condition, seed: int) -> RunResult:
    """Run one federation."""
    began = time.process_time()
    task = _task(condition, seed)
    model = task.build(seed)
    layout = replace(
        task.layout(model, condition.chunks, _aggregator(condition)),
        compression=_compression(condition),
    )
    start = task.start(model)
    peers = [PeerId(f"peer-{index}") for index in range(condition.peers)]
    lying = round(condition.attackers * condition.peers)
    lagging = round(condition.lagging * condition.peers)
    learners = {
        peer: TaskLearner(
            task,
            model,
            layout,
            index,
            condition.peers,
            order=condition.order,
            seed=seed,
            seconds=TRAINING * (condition.slower if index < lagging else 1.0),
            distort=flipped if index < lying else None,
            proximal=condition.proximal,
        )
        for index, peer in enumerate(peers)
    }
    watch = ModelEvaluator(task, task.build(seed))
    churn = ChurnInjector(condition.killed, random.Random(seed))
    federation = churn.federation = LearningRun(
        lambda closed, missed: _world(condition, layout, start, peers, seed, closed, missed),
        learners,
        start,
        told=watch,
        published=churn,
    )
    federation.run()
    payload = fmean(node.payload_bytes for node in federation.world.nodes.values())
    honest = [outcome for outcome in federation.outcomes if outcome.peer in peers[lying:]]
    return watch.row(condition, seed, honest, payload, time.process_time() - began)


def _task(condition: Condition, seed: int) -> LearningTask:
    task = TASKS[condition.task](condition.peers, seed, condition.scheme)
    if condition.epochs:
        task = replace(task, epochs=condition.epochs)
    if condition.plain_lr:
        plain = partial(SGD, lr=condition.plain_lr, momentum=0.0)
        task = replace(task, optimizer=plain)
    return task


class ModelEvaluator:
    """Evaluates the models after each round, each different model once."""

    def __init__(self, task: LearningTask, model: Any) -> None:
        self._task = task
        self._model = model
        self._known: dict[bytes, float] = {}

    def __call__(self, outcome: Outcome, arrays: Arrays) -> None:
        if outcome.model_hash not in self._known:
            self._known[outcome.model_hash] = self._task.accuracy(self._model, arrays)

    def row(
        self,
        condition: Condition,
        seed: int,
        outcomes: list[Outcome],
        payload: float,
        cpu_seconds: float,
    ) -> RunResult:
        """Return the results of the run."""
        rounds = [
            [outcome for outcome in outcomes if outcome.round == number]
            for number in range(1, condition.rounds + 1)
        ]
        return RunResult(
            condition=condition,
            seed=seed,
            accuracy=[fmean(self._known[o.model_hash] for o in each) for each in rounds],
            seconds=[sorted(o.at for o in each)[len(each) // 2] for each in rounds],
            completeness=[
                fmean([o.completeness for o in each if not o.taken_over] or [0.0])
                for each in rounds
            ],
            models=[len({o.model_hash for o in each}) for each in rounds],
            payload_bytes=payload,
            cpu_seconds=cpu_seconds,
        )


class ChurnInjector:
    """Kills some random peers during the exchange of each round, and restarts them."""

    def __init__(self, share: float, rng: random.Random) -> None:
        self._share = share
        self._rng = rng
        self._struck = 0
        self.federation: LearningRun | None = None

    def __call__(self, peer: PeerId, round: int) -> None:
        """Called for each published update: the first one of a round starts its exchange."""
        assert self.federation is not None
        if self._share and round > self._struck:
            self._struck = round
            world = self.federation.world
            world.at(world.now + self._rng.uniform(0.0, 1.0) * KILL_WINDOW, self._strike)

    def _strike(self) -> None:
        federation = self.federation
        assert federation is not None
        world, peers = federation.world, sorted(federation.learners)
        for peer in self._rng.sample(peers, round(self._share * len(peers))):
            if not world.nodes[peer].killed:
                federation.kill(peer)
                world.at(world.now + DOWN, partial(federation.restart, peer))


def _world(
    condition: Condition,
    layout: Layout,
    start: Arrays,
    peers: list[PeerId],
    seed: int,
    closed: Callable[[SimulatedNode, ev.CloseRound], object],
    missed: Callable[[SimulatedNode, int], object],
) -> SimulatedNetwork:
    model = without_controls(layout.spec)
    plain = (condition.peers - 1) * model.nbytes  # the same links for all codecs and methods
    rate = (condition.fraction if condition.fraction < 1.0 else ROOM) * plain / WINDOW
    slow = round(condition.slow * condition.peers)

    def link(index: int) -> Link:
        share = 1.0 / condition.slower if index < slow else 1.0
        return Link(2.0 * rate * share, rate * share)

    policy = ExchangePolicy(
        picker=PickerPolicy(selection=condition.selection, weight_by_age=condition.ages)
    )
    return SimulatedNetwork(
        genesis=_genesis(condition, layout, start),
        layout=layout,
        links=SharedLinks({peer: link(index) for index, peer in enumerate(peers)}),
        policy=policy,
        seed=seed,
        on_closed=closed,
        on_missed=missed,
    )


def _compression(condition: Condition) -> Compression:
    return Compression(condition.compression, condition.delta, condition.topk_share)


def _genesis(condition: Condition, layout: Layout, start: Arrays) -> Genesis:
    terms = RoundTerms(
        total=condition.rounds,
        client_num=condition.peers,
        min_members=2,
        join_timeout=60.0,
        train_timeout=PATIENT * TRAINING,
        exchange_timeout=WINDOW * (PATIENT if condition.patient else 1.0),
        quorum=1.0 if condition.patient else 0.5,
        min_completion_ratio=0.0,
        max_staleness=2,
        fill_max_age=condition.fill_max_age,
        max_num_samples=1 << 20,
        fill=condition.fill,
        fill_decay=condition.fill_decay,
    )
    agreed = Terms(
        name="learning",
        mode=condition.mode,
        aggregator=condition.aggregator,
        seed=0,
        model=layout.spec.fingerprint(),
        layout=layout.digest,
        topology=TopologyTerms(condition.topology, 3, 2, (), ()),
        rounds=terms,
        compression=layout.compression.name,
        aggregation=_aggregation(condition),
        fragment_share=condition.fragment_share,
        collect_share=PeerConfig().federate.collect_share if condition.mode == "reduce" else 0.0,
        overlap=condition.overlap,
        clip_norm=condition.clip_norm,
    )
    aggregator = _aggregator(condition)
    first = aggregator.first_state(layout.spec, start)
    initial = model_hash(aggregator.state_spec(layout.spec), first).hex()
    return Genesis(terms=agreed, run_id="learning", creator="peer-0", initial_hash=initial)


def _aggregation(condition: Condition) -> AggregationTerms:
    byzantine = max(1, round(condition.attackers * condition.peers))
    return AggregationTerms(
        byzantine=byzantine, server_lr=condition.server_lr, server_beta1=condition.server_beta1
    )


def _aggregator(condition: Condition) -> Aggregator:
    return make_aggregator(condition.aggregator, _aggregation(condition))

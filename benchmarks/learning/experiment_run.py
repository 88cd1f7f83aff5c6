"""Runs one federation of an experiment on virtual time, under one condition and with one seed."""

import random
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks.harness.learning_run import LearningRun, Outcome
from benchmarks.learning.scaled_links import LINKS, ChangingLinks
from benchmarks.learning.task_learner import TaskLearner
from benchmarks.learning.tasks import TASKS, LearningTask, Score
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.chunk_plan import with_stages
from p2pfl_torrent.config.open_keys import with_settings
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_state import ExchangePolicy
from p2pfl_torrent.core.model.aggregators import AggregationTerms, Aggregator, make_aggregator
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.control_variates import without_controls
from p2pfl_torrent.core.model.tensors import Arrays, model_hash
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.reports import owner_reports
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.core.transfer.picker import PickerPolicy
from p2pfl_torrent.learning.demo.sgd import SGD
from simulation import Link, SharedLinks, SimulatedNetwork, SimulatedNode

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
        mode, fragment_share, topology, progressive_share: as in the configuration.
        links: a name in ``LINKS``; peers then announce their uplinks. Empty for equal links.
        changing: whether each uplink of ``links`` gets another rate in each round.
        training: virtual seconds of a round's training.
        slow: share of the peers whose links are ``slower`` times slower.
        lagging: share of the peers whose training takes ``slower`` times as long.
        patient: whether all peers are waited for.
        overlap: whether a round is exchanged while the next one is trained.
        sample: how many peers train in a round; 0 for all.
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
    progressive_share: float = 0.0
    links: str = ""
    changing: bool = False
    training: float = TRAINING
    sample: int = 0


@dataclass(frozen=True, slots=True)
class RunResult:
    """The results of a run. Lists have one entry per round, averaged over the peers.

    Attributes:
        accuracy: of the merged models on the test set, for honest peers only.
        seconds: virtual time since the start when half of the peers had merged the round.
        models: number of different models among the peers.
        payload_bytes: received by a peer in the whole run.
        cpu_seconds: of this process, including evaluation.
        loss: on the test set. Older files lack this list and the next two.
        rare_accuracy: on the rare labels; empty unless the scheme is ``rare``.
        depths: for each peer, the share of its updates' bytes that counted, averaged over the
            rounds; empty unless they are progressive. With groups, only one group has figures.
    """

    condition: Condition
    seed: int
    accuracy: list[float]
    seconds: list[float]
    completeness: list[float]
    models: list[int]
    payload_bytes: float
    cpu_seconds: float
    loss: list[float] = field(default_factory=list)
    rare_accuracy: list[float] = field(default_factory=list)
    depths: list[float] = field(default_factory=list)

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
    layout = with_stages(
        _config(condition), task.layout(model, condition.chunks, _aggregator(condition))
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
            seconds=condition.training * (condition.slower if index < lagging else 1.0),
            distort=flipped if index < lying else None,
            proximal=condition.proximal,
        )
        for index, peer in enumerate(peers)
    }
    watch = ModelEvaluator(task, task.build(seed))
    churn = ChurnInjector(condition.killed, random.Random(seed))
    rates = dict(zip(peers, _links(condition, layout), strict=True))
    uneven = ChangingLinks(rates, random.Random(seed))
    links = uneven if condition.links else SharedLinks(rates)

    def published(peer: PeerId, round: int) -> None:
        churn(peer, round)
        if condition.changing:
            uneven.redraw(peer)

    federation = churn.federation = LearningRun(
        lambda closed, missed: _world(condition, layout, start, links, seed, closed, missed),
        learners,
        start,
        told=watch,
        published=published,
        uplinks={peer: round(rates[peer].up) for peer in peers if condition.links},
    )
    federation.run()
    payload = fmean(node.payload_bytes for node in federation.world.nodes.values())
    honest = [outcome for outcome in federation.outcomes if outcome.peer in peers[lying:]]
    row = watch.row(condition, seed, honest, payload, time.process_time() - began)
    return replace(row, depths=_depths(federation.world, peers))


def _depths(world: SimulatedNetwork, peers: list[PeerId]) -> list[float]:
    """Return ``RunResult.depths`` from the reports of the last peer."""
    if not world.layout.compression.is_layered:
        return []
    closes = world.nodes[peers[-1]].closed.values()
    counted = dict.fromkeys(peers, 0.0)
    for close in closes:
        for report in owner_reports(close, world.layout, set()):
            counted[report.owner] += report.depth * report.chunks / report.total / len(closes)
    return list(counted.values())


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
        self._known: dict[bytes, Score] = {}

    def __call__(self, outcome: Outcome, arrays: Arrays) -> None:
        if outcome.model_hash not in self._known:
            self._known[outcome.model_hash] = self._task.score(self._model, arrays)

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
        scores = [[self._known[o.model_hash] for o in each] for each in rounds]
        rare = [fmean(score.rare_accuracy for score in each) for each in scores]
        return RunResult(
            condition=condition,
            seed=seed,
            accuracy=[fmean(score.accuracy for score in each) for each in scores],
            seconds=[sorted(o.at for o in each)[len(each) // 2] for each in rounds],
            completeness=[
                fmean([o.completeness for o in each if not o.taken_over] or [0.0])
                for each in rounds
            ],
            models=[len({o.model_hash for o in each}) for each in rounds],
            payload_bytes=payload,
            cpu_seconds=cpu_seconds,
            loss=[fmean(score.loss for score in each) for each in scores],
            rare_accuracy=rare if condition.scheme == "rare" else [],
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


def _links(condition: Condition, layout: Layout) -> list[Link]:
    model = without_controls(layout.spec)
    if condition.links:
        return LINKS[condition.links](condition.peers, model.nbytes)
    plain = (condition.peers - 1) * model.nbytes  # the same links for all codecs and methods
    rate = (condition.fraction if condition.fraction < 1.0 else ROOM) * plain / WINDOW
    slow = round(condition.slow * condition.peers)
    shares = (1.0 / condition.slower if index < slow else 1.0 for index in range(condition.peers))
    return [Link(2.0 * rate * share, rate * share) for share in shares]


def _world(
    condition: Condition,
    layout: Layout,
    start: Arrays,
    links: SharedLinks,
    seed: int,
    closed: Callable[[SimulatedNode, ev.CloseRound], object],
    missed: Callable[[SimulatedNode, int], object],
) -> SimulatedNetwork:
    policy = ExchangePolicy(
        picker=PickerPolicy(selection=condition.selection, weight_by_age=condition.ages)
    )
    return SimulatedNetwork(
        genesis=_genesis(condition, layout, start),
        layout=layout,
        links=links,
        policy=policy,
        seed=seed,
        on_closed=closed,
        on_missed=missed,
    )


def _config(condition: Condition) -> PeerConfig:
    settings = {
        "swarm.name": "learning",
        "swarm.seed": 0,
        "federate.mode": condition.mode,
        "federate.total_round_num": condition.rounds,
        "federate.client_num": condition.peers,
        "federate.min_members": 2,
        "federate.join_timeout": 60.0,
        "federate.train_timeout": PATIENT * TRAINING,
        "federate.quorum": 1.0 if condition.patient else 0.5,
        "federate.max_staleness": 2,
        "federate.max_num_samples": 1 << 20,
        "federate.fragment_share": condition.fragment_share,
        "federate.overlap": condition.overlap,
        "federate.sample": condition.sample,
        "federate.clip_norm": condition.clip_norm,
        "federate.aggregator": condition.aggregator,
        "federate.byzantine": _aggregation(condition).byzantine,
        "federate.server_lr": condition.server_lr,
        "federate.server_beta1": condition.server_beta1,
        "bittorrent.timeout": WINDOW * (PATIENT if condition.patient else 1.0),
        "bittorrent.min_completion_ratio": 0.0,
        "bittorrent.fill": condition.fill,
        "bittorrent.fill_decay": condition.fill_decay,
        "bittorrent.fill_max_age": condition.fill_max_age,
        "chunk.compression": condition.compression,
        "chunk.delta": condition.delta,
        "chunk.topk_share": condition.topk_share,
        "chunk.progressive_share": condition.progressive_share,
        "topology.type": condition.topology,
        "topology.connections": 3,
    }
    return with_settings(PeerConfig(), settings)


def _genesis(condition: Condition, layout: Layout, start: Arrays) -> Genesis:
    terms = swarm_terms(_config(condition), without_controls(layout.spec), layout)
    aggregator = _aggregator(condition)
    first = aggregator.first_state(layout.spec, start)
    initial = model_hash(aggregator.state_spec(layout.spec), first).hex()
    return Genesis(terms=terms, run_id="learning", creator="peer-0", initial_hash=initial)


def _aggregation(condition: Condition) -> AggregationTerms:
    byzantine = max(1, round(condition.attackers * condition.peers))
    return AggregationTerms(
        byzantine=byzantine, server_lr=condition.server_lr, server_beta1=condition.server_beta1
    )


def _aggregator(condition: Condition) -> Aggregator:
    return make_aggregator(condition.aggregator, _aggregation(condition))

"""SCAFFOLD on virtual time: control variates are exchanged, and may be missing, like weights."""

from dataclasses import dataclass
from itertools import pairwise, product

import numpy as np
import numpy.typing as npt
import pytest

from benchmarks.harness.learning_run import LearningRun
from benchmarks.harness.simulated_learner import CorrectedLearner, check_learners
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.chunking import Layout, cut_model, slice_of
from p2pfl_torrent.core.model.compression import Compression
from p2pfl_torrent.core.model.control_variates import with_controls
from p2pfl_torrent.core.model.tensors import Array, Arrays, model_hash
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.plan import make_plan
from simulation import MeasureChanges
from tests.simulation.test_learning_run import MODEL, Adder, federation, hashes

LR = 0.1
STEPS = (1, 4, 7, 2)  # of each peer in a round; with different numbers, FedAvg drifts
NAMES = [tensor.name for tensor in MODEL.tensors]
BYTES = with_controls(MODEL).nbytes


def exact(array: Array) -> npt.NDArray[np.float64]:
    return np.asarray(array, np.float64)


@dataclass
class Trained:
    """One call of a learner."""

    round: int
    start: Arrays
    own: Arrays | None
    update: dict[str, Array]


class Puller(Adder):
    """Pulls each weight towards its own number by corrected SGD."""

    def __init__(self, number: float, seconds: float = 1.0) -> None:
        super().__init__(number, seconds)
        self.calls: list[Trained] = []

    def train_corrected(self, round: int, start: Arrays, own: Arrays | None) -> tuple[Arrays, int]:
        steps = STEPS[int(self.number)]
        update: dict[str, Array] = {}
        for name in NAMES:
            x, c = exact(start[name]), exact(start[name + ":c"])
            mine = np.zeros_like(x) if own is None else exact(own[name + ":c"])
            y = x.copy()
            for _ in range(steps):
                y -= LR * (y - self.number - mine + c)
            update[name] = y.astype(np.float32)
            control = mine - c + (x - y) / (steps * LR)
            update[name + ":c"] = control.astype(np.float32)
        self.calls.append(Trained(round, start, own, update))
        return update, 10


class WeightsFirst(Puller):
    """Ranks its control variates as the least important chunks."""

    def ranks(self, layout: Layout, trained: Arrays, changes: MeasureChanges) -> list[int]:
        return list(range(len(layout.chunks)))[::-1]


def puller(run: LearningRun, name: str) -> Puller:
    learner = run.learners[PeerId(name)]
    assert isinstance(learner, Puller)
    return learner


def by_the_paper(rounds: int) -> tuple[float, float]:
    """Return (weight, c) of algorithm 1, option II, with all peers and a global step of 1."""
    x = c = 0.0
    own = [0.0] * len(STEPS)
    for _ in range(rounds):
        trained, fresh = [], []
        for place, steps in enumerate(STEPS):
            y = x
            for _ in range(steps):
                y -= LR * (y - place - own[place] + c)
            trained.append(y)
            fresh.append(own[place] - c + (x - y) / (steps * LR))
        c += float(np.mean([new - old for new, old in zip(fresh, own, strict=True)]))
        x += float(np.mean([y - x for y in trained]))
        own = fresh
    return x, c


def test_only_learners_with_train_corrected_are_corrected_learners() -> None:
    assert isinstance(Puller(0.0), CorrectedLearner)
    assert not isinstance(Adder(0.0), CorrectedLearner)


def test_all_peers_get_the_same_model_and_the_numbers_of_the_paper() -> None:
    run = federation("abcd", rounds=5, aggregator="scaffold", make_learner=Puller)
    run.run()
    chunks = tuple(range(len(run.world.layout.chunks)))
    for node in run.world.nodes.values():
        for round in range(1, 6):
            counts = node.closed[round].contributions
            assert {count.manifest.owner: count.chunks for count in counts} == dict.fromkeys(
                run.learners, chunks
            )
    assert {len(found) for found in hashes(run).values()} == {1}  # of weights and controls
    for name in "abcd":
        for call, round in zip(puller(run, name).calls, range(1, 6), strict=True):
            weight, c = by_the_paper(round - 1)
            for tensor in NAMES:
                np.testing.assert_allclose(exact(call.start[tensor]), weight, rtol=1e-4, atol=1e-6)
                np.testing.assert_allclose(
                    exact(call.start[tensor + ":c"]), c, rtol=1e-4, atol=1e-6
                )
    weight, _ = by_the_paper(5)
    for model in run.models.values():
        assert list(model) == NAMES
        for array in model.values():
            np.testing.assert_allclose(exact(array), weight, rtol=1e-4)


@pytest.mark.thorough
def test_it_reaches_the_common_optimum_which_plain_averaging_misses() -> None:
    run = federation("abcd", rounds=60, aggregator="scaffold", make_learner=Puller)
    run.run()
    optimum = (0 + 1 + 2 + 3) / 4
    drifted = 0.0
    for _ in range(60):
        drifted = float(
            np.mean([k + (drifted - k) * (1 - LR) ** steps for k, steps in enumerate(STEPS)])
        )
    assert abs(drifted - optimum) > 0.1
    for array in run.models[PeerId("a")].values():
        assert np.abs(np.subtract(array, optimum)).max() < 1e-3


def test_a_missing_chunk_of_controls_is_left_out_like_one_of_weights() -> None:
    """Each chunk is the mean of those that arrived, and the next round trains from that."""
    down = 0.8 * 3 * BYTES / 10.0
    run = federation(
        "abcd", rounds=2, window=10.0, down=down, aggregator="scaffold", make_learner=WeightsFirst
    )
    run.run()
    layout = run.world.layout
    is_control = [layout.spec.tensors[k.slices[0].tensor].name[-2:] == ":c" for k in layout.chunks]
    split = 0  # updates of which all weights arrived, but not all controls
    for name in "abcd":
        counts = run.world.nodes[PeerId(name)].closed[1].contributions
        after = puller(run, name).calls[1].start
        for chunk in layout.chunks:
            came = [count for count in counts if chunk.index in count.chunks]
            assert came
            for part in chunk.slices:
                tensor = layout.spec.tensors[part.tensor].name
                sent = [
                    exact(slice_of(puller(run, count.manifest.owner).calls[0].update[tensor], part))
                    for count in came
                ]
                got = exact(slice_of(after[tensor], part))
                np.testing.assert_allclose(got, np.mean(sent, axis=0), rtol=1e-6)
        for count in counts:
            here = [chunk in count.chunks for chunk in range(len(layout.chunks))]
            split += all(
                held or control for held, control in zip(here, is_control, strict=True)
            ) and not all(here)
    assert split


@pytest.mark.parametrize(
    ("at", "down_for"), [*product([30.0, 20.02, 41.0], [3.0, 45.0]), (30.0, 65.0), (20.02, 65.0)]
)
def test_a_restarted_peer_continues_with_the_controls_of_its_last_update(
    at: float, down_for: float
) -> None:
    """It is killed in training or during an exchange, and is away for a moment or for rounds."""
    run = federation("abcd", rounds=6, seconds=20.0, aggregator="scaffold", make_learner=Puller)
    run.world.at(at, lambda: run.kill(PeerId("d")))
    run.world.at(at + down_for, lambda: run.restart(PeerId("d")))
    run.run()
    assert set(run.rounds.values()) == {7}
    assert len({model_hash(MODEL, model) for model in run.models.values()}) == 1
    assert len({outcome.model_hash for outcome in run.outcomes if outcome.round == 6}) == 1
    assert down_for < 60 or any(o.taken_over for o in run.outcomes if o.peer == "d")
    calls = puller(run, "d").calls
    rounds = [call.round for call in calls]
    assert rounds == sorted(set(rounds))  # no round is trained again after its update was published
    assert rounds[-1] == 6
    assert calls[0].own is None
    for before, call in pairwise(calls):
        assert call.own is not None
        assert call.own.keys() == {tensor + ":c" for tensor in NAMES}
        for name, array in call.own.items():
            np.testing.assert_array_equal(array, before.update[name])


def test_a_peer_keeps_its_own_controls_exactly_with_a_lossy_codec() -> None:
    run = federation(
        "abcd",
        rounds=3,
        aggregator="scaffold",
        make_learner=Puller,
        compression=Compression("int8", delta=True),
    )
    run.run()
    assert {len(found) for found in hashes(run).values()} == {1}
    for before, call in pairwise(puller(run, "b").calls):
        assert call.own is not None
        np.testing.assert_array_equal(call.own["t0:c"], before.update["t0:c"])


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"make_learner": Adder}, "the learner of a has no train_corrected"),
        ({"overlap": True}, "leave out overlap"),
        ({"mode": "neighbour"}, "use mode swarm"),
    ],
    ids=["learner", "overlap", "mode"],
)
def test_settings_that_do_not_fit_control_variates_are_refused(
    settings: dict[str, object], message: str
) -> None:
    usual: dict[str, object] = {"aggregator": "scaffold", "make_learner": Puller}
    with pytest.raises(ConfigError, match=f"aggregator is scaffold.*{message}"):
        federation("abcd", **{**usual, **settings})  # type: ignore[arg-type]


def test_a_layout_without_control_variates_is_refused() -> None:
    run = federation("ab", aggregator="scaffold", make_learner=Puller)
    with pytest.raises(ConfigError, match=r"create the layout from Aggregator\.update_spec"):
        layout = cut_model(MODEL, num_chunks=1, block_size=1024)
        check_learners(run.learners, make_plan(run.world.genesis, layout))

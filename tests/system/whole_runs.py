"""Whole runs on virtual time, with each codec, aggregator and mode, and the hashes of their models.

They need no torch. Training is element-wise arithmetic on hashed bytes, so any difference between
two machines comes from the library.
"""

from pathlib import Path

import numpy as np
from blake3 import blake3

from benchmarks.harness.learning_run import LearningRun
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.chunk_plan import with_stages
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.core.model.aggregators import aggregator_names, make_aggregator
from p2pfl_torrent.core.model.chunking import cut_model
from p2pfl_torrent.core.model.codecs import CODECS
from p2pfl_torrent.core.model.codecs.codec import narrow, widen
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec, model_hash
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.core.terms.run_rules import RunRules
from simulation import Link, SharedLinks, SimulatedNetwork

RECORD = Path(__file__).parents[1] / "vectors" / "whole-runs.json"
ROUNDS = 3
MODEL = ModelSpec(
    (
        TensorSpec("weight", "F32", (37, 131)),
        TensorSpec("embedding", "BF16", (50, 67)),
        TensorSpec("half", "F16", (4099,)),
        TensorSpec("double", "F64", (9, 33)),
        TensorSpec("bias", "F32", (37,)),
        TensorSpec("temperature", "F32", ()),
        TensorSpec("gate", "BF16", ()),
        TensorSpec("variance", "F32", (37,)),
        TensorSpec("steps", "I64", ()),
    ),
    buffers=frozenset({"variance", "steps"}),
)
SCALES = {"bias": 100.0, "double": 1e-30}  # of changes; 0.01 for the other tensors
_PLAIN_CODECS = [name for name, codec in CODECS.items() if not codec.is_layered]
RUNS = {
    **{name: {"federate__aggregator": name} for name in aggregator_names()},
    **{
        f"{name} in {mode}": {"chunk__compression": name, "federate__mode": mode}
        for name in _PLAIN_CODECS
        for mode in ("swarm", "reduce")
    },
    **{
        f"layers with {share}, {name}": {
            "federate__mode": "auto",
            "federate__aggregator": name,
            "chunk__progressive_share": share,
        }
        for share, name in ((0.01, "fedavg"), (0.1, "fedavg"), (0.1, "nesterov"), (0.3, "fedadam"))
    },
    "int8 of changes": {"chunk__compression": "int8", "chunk__delta": True},
    "changes with zstd": {"chunk__delta": True, "chunk__zstd_level": 3},
    "clipping": {"federate__clip_norm": 1.0},
    "overlap": {"federate__overlap": True},
    "neighbour": {"federate__mode": "neighbour"},
    "fragment": {"federate__mode": "fragment"},
}
THRESHOLDS = ", with thresholds"  # the other runs round as swarms of earlier releases do
RUNS |= {
    name + THRESHOLDS: RUNS[name]
    for name in (
        "fedavg",
        "fedmedian",
        "neighbour",
        "none in reduce",
        "int8 in reduce",
        "layers with 0.1, fedavg",
        "layers with 0.1, nesterov",
    )
}


def _random(name: str, count: int) -> np.ndarray:
    """Return values from -1 to 1, of which many are equal."""
    return np.frombuffer(blake3(name.encode()).digest(count), np.int8).astype(np.float64) / 127


class Site:
    """Changes each tensor by values that depend on the site and the round."""

    def __init__(self, number: int) -> None:
        self._number = number

    def train(self, round, start):
        trained = {t.name: self._changed(t, round, start[t.name]) for t in MODEL.tensors}
        return trained, 7 + 3 * self._number

    def train_corrected(self, round, start, own):
        tensors = make_aggregator("scaffold").update_spec(MODEL).tensors
        return {t.name: self._changed(t, round, start[t.name]) for t in tensors}, 10

    def _changed(self, tensor, round, values):
        if not tensor.is_float:
            return np.asarray(values + self._number, values.dtype)
        change = _random(f"{self._number} {round} {tensor.name}", tensor.size)
        if len(tensor.shape) > 1:
            change.reshape(tensor.shape)[::3] = 0  # rows that no sample has touched
        wide = widen(tensor.dtype, values.reshape(-1)).astype(np.float64)
        wide += change * SCALES.get(tensor.name, 0.01)
        return narrow(tensor.dtype, wide).reshape(tensor.shape)

    def ranks(self, layout, trained, changes):
        return list(range(len(layout.chunks)))

    def training_seconds(self, round):
        return 1.0


def hash_of_run(name: str) -> str:
    """Run a swarm, and return a hash of the models of all peers after each round."""
    peers = [PeerId(f"site-{k}") for k in range(5 if "krum" in name else 3)]
    config = PeerConfig().with_values(
        federate__client_num=len(peers),
        federate__total_round_num=ROUNDS,
        topology__type="full",
        **{"federate__mode": "swarm"} | RUNS[name],
    )
    spec = make_aggregator(config.federate.aggregator).update_spec(MODEL)
    cut = cut_model(spec, num_chunks=3, block_size=1 << 14)
    layout = with_stages(config, cut, RunRules(has_thresholds=name.endswith(THRESHOLDS)))
    start = {
        t.name: narrow(t.dtype, _random(t.name, t.size)).reshape(t.shape)
        if t.is_float
        else np.zeros(t.shape, np.int64)
        for t in MODEL.tensors
    }
    genesis = Genesis(
        swarm_terms(config, MODEL, layout), "run", peers[0], model_hash(MODEL, start).hex()
    )
    links = SharedLinks({peer: Link(1e7, 1e7) for peer in peers})
    run = LearningRun(
        lambda closed, missed: SimulatedNetwork(
            genesis=genesis, layout=layout, links=links, seed=0, on_closed=closed, on_missed=missed
        ),
        {peer: Site(number) for number, peer in enumerate(peers)},
        start,
    )
    run.run()
    outcomes = sorted(run.outcomes, key=lambda outcome: (outcome.round, outcome.peer))
    assert len({outcome.model_hash for outcome in outcomes}) >= ROUNDS  # the model has moved
    return blake3(b"".join(outcome.model_hash for outcome in outcomes)).hexdigest(8)

"""Every pair of features is refused with a reason, or gives the right averages.

The simulation runs the rounds of real peers, and ``simulation.arithmetic`` computes what each stage
must give.
"""

import itertools

import pytest

from p2pfl_torrent.core.errors import ConfigError
from simulation.seed_runner import run
from simulation.simulated_run import Case

REDUCE = {"federate.mode": "reduce"}
FEATURES = {
    "reduce": REDUCE,
    "neighbour": {"federate.mode": "neighbour"},
    "fragment": {"federate.mode": "fragment"},
    "groups": {**REDUCE, "topology.type": "groups", "topology.group_size": 3},
    "secure": {**REDUCE, "federate.secure_sums": True},
    "int8": {"chunk.compression": "int8"},
    "fp16": {"chunk.compression": "fp16"},
    "topk": {"chunk.compression": "topk"},
    "progressive": {"chunk.compression": "progressive", "chunk.progressive_share": 0.1},
    "delta": {"chunk.delta": True},
    "zstd": {"chunk.zstd_level": 3},
    "overlap": {"federate.overlap": True},
    "scaffold": {"federate.aggregator": "scaffold"},
    "median": {"federate.aggregator": "fedmedian"},
    "krum": {"federate.aggregator": "krum"},
    "fedadam": {"federate.aggregator": "fedadam"},
    "nesterov": {"federate.aggregator": "nesterov"},
    "clip": {"federate.clip_norm": 1.0},
    "importance": {"federate.importance_weighting": True},
    "noise": {"privacy.clip_norm": 10.0, "privacy.noise_multiplier": 0.05},
    "recycle": {"bittorrent.fill": "recycle"},
    "redraw": {"topology.redraw": 2},
    "mesh": {"topology.type": "mesh"},
}


def cases():
    """Return the case of each pair whose keys do not collide, or the error that refuses it."""
    found = {}
    for (one, ours), (other, theirs) in itertools.combinations(FEATURES.items(), 2):
        if all(theirs.get(key, value) == value for key, value in ours.items()):
            changes = {"topology.type": "full", **ours, **theirs}
            try:
                found[f"{one} with {other}"] = Case("calm", 5, 3, 0, changes=changes)
            except ConfigError as error:
                found[f"{one} with {other}"] = error
    return found


CASES = cases()
ACCEPTED = [name for name, case in CASES.items() if isinstance(case, Case)]


def test_few_pairs_are_refused_and_each_with_its_reason():
    refused = [str(case) for case in CASES.values() if isinstance(case, ConfigError)]

    assert (len(CASES), len(refused)) == (229, 40)
    assert all(" needs " in reason and "change one of them" in reason for reason in refused)


@pytest.mark.slow
@pytest.mark.parametrize("pair", ACCEPTED)
def test_an_accepted_pair_gives_the_right_averages(pair):
    assert run(CASES[pair]).violation == ""

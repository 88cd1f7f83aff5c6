"""Continues the loops with ``attach`` that ``scripts/record_loops.py`` stopped within a round."""

import numpy as np
import pytest
from safetensors.numpy import load_file

from p2pfl_torrent import PeerConfig
from scripts.record_loops import LOOPS, ROUNDS, TOTAL_STEPS, checkpoint_of, run_loops
from scripts.record_studies import SITES
from tests.compatibility.archives import FORMATS, each_recorded, unpack

ARCHIVES = [path for each in FORMATS for name in LOOPS for path in each.glob(f"{name}.tar.xz")]


def undisturbed_weight(sites):
    """Return the final value of each weight, with the aggregator of the working directory."""
    federate = PeerConfig.load("swarm.yaml").federate
    beta = federate.server_beta1 if federate.aggregator == "nesterov" else 0
    weight = momentum = 0
    for steps in np.arange(1, TOTAL_STEPS + 1).reshape(ROUNDS, -1):
        change = -np.average([sum(n + steps) for n in sites], weights=sites)
        momentum = beta * momentum + change
        weight += change + beta * momentum
    return weight


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: f"{path.parent.name}-{path.name}")
def test_a_recorded_loop_ends_with_the_model_of_an_undisturbed_run(archive, tmp_path, monkeypatch):
    monkeypatch.chdir(unpack(archive, tmp_path))
    for site in run_loops(agrees="agreed" in archive.name):
        assert [(each.round, len(each.counted)) for each in site.reports] == [(2, 3), (3, 3)]
    for number in SITES:
        saved = load_file(checkpoint_of(number))["0.weight"]
        np.testing.assert_allclose(saved, undisturbed_weight(SITES), rtol=1e-6)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # the trainers' own
@each_recorded("trainers-killed.tar.xz")
def test_recorded_trainers_continue_from_their_checkpoints(path, tmp_path, monkeypatch):
    recorder = pytest.importorskip("scripts.record_trainers")
    monkeypatch.chdir(unpack(path, tmp_path))
    first, second = (model.weight.tolist() for model in recorder.run_trainers())
    assert first == second == pytest.approx([undisturbed_weight((1, 2))] * 4)

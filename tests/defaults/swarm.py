"""Runs a program at three sites, with a peer's handling of the model but without sockets."""

import contextlib
import copy
import io
import tempfile
from functools import cache
from pathlib import Path

import numpy as np
import torch

from benchmarks.learning.pooled.swarm_rounds import compute
from p2pfl_torrent.cli import main
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.learning.state import load_arrays
from p2pfl_torrent.peer.model.local_model import LocalModel
from tests.defaults.site_data import SITES

SEEDS = range(3)
TOLERANCE = 3.0
"""The points that a score may lose against plain averaging, with any seed."""

PLAIN = PeerConfig().with_values(federate__mode="swarm", chunk__norm_policy="average")


@cache
def settings_of_init():
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
        file = Path(folder, "swarm.yaml")
        assert main(["init", str(file), "--site=a", "--site=b", "--site=c", "--yes"]) == 0
        return PeerConfig.load(file)


def with_adam_correction(config):
    return config.with_values(federate__adam_correction="auto")


class Site:
    def __init__(self, loop, config):
        self.loop = loop
        self.local = LocalModel(
            config, loop.attached, evaluate=None, optimizer=loop.optimizer, calibration=None
        )

    def train(self, round, start):
        self.local.load(start)
        self.loop.train_round()
        update = {name: np.array(array) for name, array in self.local.arrays().items()}
        return update, len(self.loop.x)

    def scores(self, final):
        load_arrays(self.loop.attached, self.local.spec, final)
        return self.loop.scores()


def worst_scores(program, config, seed):
    """Return each score of a program at the site where it is worst."""
    config = config.with_values(federate__total_round_num=program.rounds)
    torch.manual_seed(seed)
    model = program.model()
    sites = [Site(program.loop(program, copy.deepcopy(model), site), config) for site in SITES]
    final = compute(config, sites[0].local.spec, sites[0].local.copy(), sites)
    scores = [site.scores(final) for site in sites]
    return {name: min(each[name] for each in scores) for name in scores[0]}

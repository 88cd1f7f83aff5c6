"""Prints what sites with unlike sensors gain by tuning the swarm's model, or the pooled one."""

import argparse
import copy

import numpy as np
import torch

from benchmarks.learning.pooled.swarm_rounds import compute
from p2pfl_torrent.learning.state import load_arrays
from tests.defaults import sensors
from tests.defaults.swarm import Site, settings_of_init, with_adam_correction

TUNING_STEPS = 150
TUNING_RATE = 1e-3  # a third of the training's, as the manual advises


def pool(parts):
    return tuple(map(torch.cat, zip(*parts, strict=True)))


def train_alone(loop):
    for _ in range(sensors.ROUNDS):
        loop.train_round()
    return loop.attached


def train_in_swarm(loops, config):
    config = config.with_values(federate__total_round_num=sensors.ROUNDS)
    sites = [Site(loop, config) for loop in loops]
    spec = sites[0].local.spec
    final = compute(config, spec, sites[0].local.copy(), sites)
    model = sensors.make_model()
    load_arrays(model, spec, final)
    return model


def tune(model, x, y):
    """Return a copy of the model that has trained a little more on one site's data."""
    tuned = copy.deepcopy(model).train()
    optimizer = torch.optim.AdamW(tuned.parameters(), TUNING_RATE)
    for batch in torch.randint(len(x), (TUNING_STEPS, 32)):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(tuned(x[batch]), y[batch]).backward()
        optimizer.step()
    return tuned


def compare(seed):
    """Return each site's accuracy on its own test data, by the way of training."""
    train, test = sensors.site_data(seed)
    config = settings_of_init()
    corrected = train_in_swarm(sensors.make_loops(seed, train, test), with_adam_correction(config))
    swarm = train_in_swarm(sensors.make_loops(seed, train, test), config)
    pooled = train_alone(sensors.make_loops(seed, [pool(train)], test)[0])
    models = {
        "swarm": [swarm] * len(train),
        "swarm, corrected": [corrected] * len(train),
        "swarm, tuned": [tune(swarm, *data) for data in train],
        "alone": [train_alone(loop) for loop in sensors.make_loops(seed, train, test)],
        "pooled": [pooled] * len(train),
        "pooled, tuned": [tune(pooled, *data) for data in train],
    }
    return {
        way: [*map(sensors.accuracy, by_site, test, strict=True)] for way, by_site in models.items()
    }


def main():
    parser = argparse.ArgumentParser("python -m tests.defaults.tuned_sites", description=__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=[2, 3, 4, 5, 6])
    torch.set_num_threads(1)
    results = []
    for seed in parser.parse_args().seeds:
        results.append(compare(seed))
        for way, scores in results[-1].items():
            print(f"seed {seed}  {way:16}", *(f"{score:5.1f}" for score in scores), flush=True)
    print("Mean, lowest and highest accuracy of each site:")
    for way in results[0]:
        by_site = np.transpose([result[way] for result in results])
        cells = (f"{site.mean():.1f} ({site.min():.0f} to {site.max():.0f})" for site in by_site)
        print(f"{way:16}", *cells, sep=" | ")


if __name__ == "__main__":
    main()

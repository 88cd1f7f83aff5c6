"""Prints how far each site ends below pooled training, and whether its losses show that."""

import argparse
import copy
from dataclasses import dataclass, replace
from statistics import fmean

import torch

from benchmarks.learning.pooled.swarm_rounds import compute
from p2pfl_torrent.core.loss_history import LossHistory, is_at_end, window_of
from tests.defaults import sensors
from tests.defaults.programs import PROGRAMS
from tests.defaults.site_data import SITES
from tests.defaults.swarm import Site, settings_of_init

FAR_BELOW = 15  # points
CLOSE = 5
NO_SITE = -1  # the number of a loop on pooled data, which has no site's peculiarities


@dataclass(frozen=True)
class Outcome:
    """A site's accuracy with the swarm's model and with the pooled one, and its losses."""

    swarm: float
    pooled: float
    history: LossHistory

    @property
    def gap(self):
        return self.pooled - self.swarm


class WatchedSite(Site):
    """A site that keeps the history of its losses, as a peer does."""

    def __init__(self, loop, config):
        super().__init__(loop, config)
        self.history = LossHistory()
        self._window = window_of(config.federate.total_round_num)
        self._losses = []
        self._compute_loss = loop.loss
        loop.loss = self._record_loss

    def _record_loss(self, x, y):
        loss = self._compute_loss(x, y)
        self._losses.append(loss.item())
        return loss

    def train(self, round, start):
        self._losses = losses = []
        update = super().train(round, start)
        end = [loss for step, loss in enumerate(losses, 1) if is_at_end(step, len(losses))]
        self.history = self.history.after(fmean(losses), fmean(end), self._window)
        return update


def compare(make_loops, make_pooled, config):
    """Train on pooled data and in a swarm, and return each site's ``Outcome``."""
    pooled = make_pooled()
    for _ in range(config.federate.total_round_num):
        pooled.train_round()
    sites = [WatchedSite(loop, config) for loop in make_loops()]
    final = compute(config, sites[0].local.spec, sites[0].local.copy(), sites)
    outcomes = []
    for site in sites:
        pooled.test = site.loop.test
        accuracy = site.scores(final)["accuracy"]
        outcomes.append(Outcome(accuracy, pooled.scores()["accuracy"], site.history))
    return outcomes


def pool(parts):
    return tuple(map(torch.cat, zip(*parts, strict=True)))


def compare_sensors(seed, config, *, is_standardised):
    train, test = sensors.site_data(seed, is_standardised=is_standardised)
    config = config.with_values(federate__total_round_num=sensors.ROUNDS)
    return compare(
        lambda: sensors.make_loops(seed, train, test),
        lambda: sensors.make_loops(seed, [pool(train)], test)[0],
        config,
    )


def compare_program(program, seed, config):
    torch.manual_seed(seed)
    model = program.model()
    pooled_data = pool([program.data(site)[0] for site in SITES])
    pooled = replace(program, data=lambda site: (pooled_data, None))
    return compare(
        lambda: [program.loop(program, copy.deepcopy(model), site) for site in SITES],
        lambda: program.loop(pooled, copy.deepcopy(model), NO_SITE),
        config.with_values(federate__total_round_num=program.rounds),
    )


def describe(outcome):
    history = outcome.history
    losses = f"{history.first:5.2f} {history.lowest:5.2f} {history.last:5.2f}"
    mark = "!" if history.is_failing else " "
    return f"{outcome.swarm:5.1f} {outcome.pooled:5.1f} {losses} {mark}"


def main():
    parser = argparse.ArgumentParser("python -m tests.defaults.failed_sites", description=__doc__)
    parser.add_argument("tasks", nargs="*", default=PROGRAMS, help="programs, or sensors")
    parser.add_argument("--seeds", nargs="+", type=int, default=[2])
    parser.add_argument("--drift-correction", action="store_true", help="as the option of init")
    parser.add_argument("--standardise", action="store_true", help="each site's sensor data")
    arguments = parser.parse_args()
    config = settings_of_init()
    if arguments.drift_correction:
        config = config.with_values(federate__drift_correction="auto")
    torch.set_num_threads(1)
    print("For each site: accuracy in the swarm and pooled; first, lowest and last loss; warned.")
    outcomes = []
    for seed in arguments.seeds:
        for name in arguments.tasks:
            if name == "sensors":
                found = compare_sensors(seed, config, is_standardised=arguments.standardise)
            else:
                found = compare_program(PROGRAMS[name], seed, config)
            print(f"{name:24}{seed:3}", *map(describe, found), sep=" | ", flush=True)
            outcomes += found
    far = [each.history.is_failing for each in outcomes if each.gap > FAR_BELOW]
    close = [each.history.is_failing for each in outcomes if each.gap <= CLOSE]
    print(f"Warned: {sum(far)} of {len(far)} sites that end over {FAR_BELOW} points below pooled,")
    print(f"and {sum(close)} of {len(close)} that end within {CLOSE}.")


if __name__ == "__main__":
    main()

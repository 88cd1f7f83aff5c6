"""Prints what averaging does to the rows of an embedding that only one site uses.

Two sites learn made-up ratings. They share the items, but each user's ratings are at one site.
"""

import copy

import torch
from torch import nn

from benchmarks.learning.pooled.swarm_rounds import compute
from tests.defaults.swarm import SEEDS, Site, settings_of_init

USERS = 600
SMALL_SITE_USERS = 40
ITEMS = 200
RATINGS = 24_000
STEPS = 400
WAYS = {"averaged": ([], "off"), "corrected": ([], "auto"), "excluded": (["users.*"], "off")}


class Recommender(nn.Module):
    def __init__(self, width, deviation):
        super().__init__()
        self.users = nn.Embedding(USERS, width)
        self.items = nn.Embedding(ITEMS, width)
        for table in self.parameters():
            nn.init.normal_(table, std=deviation)

    def forward(self, pairs):
        return (self.users(pairs[:, 0]) * self.items(pairs[:, 1])).sum(1)


class RatingLoop:
    """Learns the ratings of ``truth`` on five sixths of the pairs, and tests on the rest."""

    def __init__(self, model, truth, pairs, rounds):
        self.attached = model
        self.optimizer = torch.optim.Adam(model.parameters(), 0.02)
        self.x, self._test = pairs.split(len(pairs) * 5 // 6)
        self._truth = truth
        self._round_steps = STEPS // rounds

    def train_round(self):
        for batch in torch.randint(len(self.x), (self._round_steps, 256)):
            self.optimizer.zero_grad()
            self._loss(self.x[batch]).backward()
            self.optimizer.step()

    def scores(self):
        return {"error": self._loss(self._test).sqrt().item()}

    def _loss(self, pairs):
        return nn.functional.mse_loss(self.attached(pairs), self._truth(pairs))


def small_site_error(seed, rounds, exclude, adam_correction="off"):
    """Return the root mean square error at the small site. The ratings have a deviation of 1."""
    torch.manual_seed(seed)
    truth = Recommender(4, 0.5**0.5).requires_grad_(False)
    model = Recommender(8, 0.1)
    pairs = torch.stack([torch.randint(count, (RATINGS,)) for count in (USERS, ITEMS)], 1)
    is_small = pairs[:, 0] < SMALL_SITE_USERS
    config = settings_of_init().with_values(
        federate__total_round_num=rounds,
        chunk__exclude=exclude,
        federate__adam_correction=adam_correction,
    )
    small, large = (
        Site(RatingLoop(copy.deepcopy(model), truth, own, rounds), config)
        for own in (pairs[is_small], pairs[~is_small])
    )
    final = compute(config, small.local.spec, small.local.copy(), [small, large])
    return small.scores(final)["error"]


def main():
    torch.set_num_threads(1)
    for rounds in (20, 100):
        for way, settings in WAYS.items():
            errors = (f"{small_site_error(seed, rounds, *settings):.2f}" for seed in SEEDS)
            print(f"{rounds} rounds, {way}: errors", *errors)


if __name__ == "__main__":
    main()

"""Data of three unequal sites. Each function returns one site's training data and test data."""

from functools import cache

import torch
from sklearn.datasets import load_digits

SITES = range(3)
LOG_ODDS = torch.tensor([1.5, -1.0, 0.8, 0.0, 0.5, -0.5, 0.7])  # of the columns in `patients`
TREATMENT = 6  # the column
CODES = 60


@cache
def _digits():
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
    x = images[order].float() / 16
    y = labels[order]
    return (x[:1000], y[:1000]), (x[1000:], y[1000:])


def _owner(numbers):
    """Deal half of the numbers to the first site, and a fifth to the last."""
    return torch.tensor([0, 0, 0, 0, 0, 1, 1, 1, 2, 2])[numbers % 10]


def _digits_of(site, share_by_class):
    (x, y), test = _digits()
    index = torch.arange(len(y))
    is_own = _owner(torch.where(index < share_by_class * len(y), y, index)) == site
    return (x[is_own], y[is_own]), test


def alike(site):
    return _digits_of(site, 0)


def skewed(site):
    """Each site has mostly its own classes, and is tested on all."""
    return _digits_of(site, 0.7)


def disjoint(site):
    return _digits_of(site, 1)


def scanners(site):
    """Each site's pictures have their own contrast and brightness."""
    return [((1, 0.6, 1.3)[site] * x + (0, 0.3, -0.1)[site], y) for x, y in alike(site)]


def patients(site):
    """Two columns name the site, and only the last site gives the treatment."""
    generator = torch.Generator().manual_seed(site)
    count = (2000, 1200, 800)[site]
    x = torch.randn(count + 2000, len(LOG_ODDS), generator=generator)
    x[:, 4] = site == 1
    x[:, 5] = site == 2
    x[:, TREATMENT] = (x[:, TREATMENT] > 0) * (site == 2)
    y = (x @ LOG_ODDS - 0.5).sigmoid().bernoulli(generator=generator).long()
    return (x[:count], y[:count]), (x[count:], y[count:])


def centred_patients(site):
    """The treatment's column is constant at two sites, but not 0."""
    return [(x - torch.tensor([0, 0, 0, 0, 0.3, 0.2, 0.1]), y) for x, y in patients(site)]


def diagnoses(site):
    """A record has four codes. Each site uses half of all codes, some of them alone."""
    effects = torch.randn(CODES, generator=torch.Generator().manual_seed(len(SITES)))
    generator = torch.Generator().manual_seed(site)
    count = (1000, 600, 400)[site]
    x = torch.randint(CODES // 2, (count + 2000, 4), generator=generator) + site * CODES // 4
    y = (2 * effects[x].sum(1)).sigmoid().bernoulli(generator=generator).long()
    return (x[:count], y[:count]), (x[count:], y[count:])

"""The pooled statistics of tables, and the warnings of mistakes, without a network."""

from functools import cache
from itertools import permutations

import numpy as np
import pytest
from sklearn import datasets

from p2pfl_torrent.core.agreement.mistakes import table_warnings
from p2pfl_torrent.core.agreement.names import Unions
from p2pfl_torrent.core.agreement.table import Statistics, pool
from p2pfl_torrent.core.value_sums.exact import to_digits
from p2pfl_torrent.peer.agreement.site_input import SiteInput


def pooled(inputs):
    return Statistics.decode(pool(sum(to_digits(own.values) for own in inputs)))


def warnings_of(tables):
    """Return each site's warnings as one text. The last column is the label."""
    inputs = [SiteInput(None, None, table, table.shape[1] - 1) for table in tables]
    total = pooled(inputs)
    found = []
    for own in inputs:
        others = total.without(own.statistics)
        signs = table_warnings(own.column_names, own.columns, own.label, own.statistics, others)
        found.append(" ".join(signs))
    return found


def test_statistics_skip_missing_values_and_keep_a_small_deviation():
    rng = np.random.default_rng(0)
    table = rng.normal([1.7e9, -5, 0.1, 1e-8], [1, 2, 0, 1e-9], (90, 4))
    table[:40, 1] = np.nan
    inputs = [SiteInput(None, None, part, None) for part in np.split(table, [0, 30, 41])]
    for found, rows in (
        (pooled(inputs), table),
        (pooled(inputs).without(inputs[1].statistics), table[30:]),
    ):
        assert found.rows.tolist() == (~np.isnan(rows)).sum(0).tolist()
        np.testing.assert_allclose(found.mean, np.nanmean(rows, 0), rtol=1e-14)
        np.testing.assert_allclose(found.variance, np.nanvar(rows, 0), rtol=1e-6, atol=1e-30)
    assert pooled(inputs).variance[2] == 0


def patients(seed):
    """Age, pressure, cholesterol, temperature and diagnosis."""
    rng = np.random.default_rng(seed)
    ill = rng.integers(0, 2, (120, 1))
    x = rng.normal([50, 130, 240, 37], [9, 18, 50, 0.5], (120, 4)) + ill * [8, 10, 20, 0.3]
    return np.hstack([x, ill])


@pytest.mark.parametrize(
    ("mistake", "warning"),
    [
        (lambda t: t * [12, 1, 1, 1, 1], "column 0 has values around"),
        (lambda t: t / [1, 1, 38.67, 1, 1], "column 2 has values around"),
        (lambda t: t * [1, 1, 1, 1.8, 1] + [0, 0, 0, 32, 0], "column 3 has values around"),
        (lambda t: t[:, [1, 0, 2, 3, 4]], "another order"),
        (lambda t: t * [1, 1, 1, 1, -1] + [0, 0, 0, 0, 1], "reversed labels"),
    ],
)
def test_the_site_with_a_mistake_is_warned(mistake, warning):
    first, *others = map(patients, range(3))
    assert not any(warnings_of([first, *others]))
    assert warning in warnings_of([mistake(first), *others])[0]


def test_labels_may_be_texts():
    def with_texts(seed, texts):
        table = patients(seed).astype(object)
        table[:, -1] = [texts[int(each)] for each in table[:, -1]]
        return table

    right = with_texts(0, ["well", "ill"])
    assert not any(warnings_of([right, with_texts(1, ["well", "ill"])]))
    assert "reversed labels" in warnings_of([right, with_texts(1, ["ill", "well"])])[1]


@cache
def load(name):
    return getattr(datasets, f"load_{name}")(return_X_y=True)


def clean_split(seed):
    """Two to six sites of 5 to 200 rows. Classes are equal, skewed or random, by the seed."""
    rng = np.random.default_rng(seed)
    x, y = load(["breast_cancer", "wine", "iris", "digits", "diabetes"][seed % 5])
    if seed % 3 == 2:
        y = rng.permutation(y)
    classes = y if y.max() < 10 else np.digitize(y, np.quantile(y, [1 / 3, 2 / 3]))
    count = rng.integers(2, 7)
    shares = rng.dirichlet([0.5 if seed % 3 else 100] * count, classes.max() + 1)
    sites = np.array([rng.choice(count, p=shares[each]) for each in classes])
    table = np.column_stack([x, y])
    sizes = (5 * 40 ** rng.random(count)).astype(int)
    return [rng.permutation(table[sites == site])[:size] for site, size in enumerate(sizes)]


@pytest.mark.slow
def test_at_most_two_in_a_hundred_clean_splits_get_a_warning():
    warned = {seed: text for seed in range(200) for text in warnings_of(clean_split(seed)) if text}
    assert len(warned) <= 4, warned


CASED = tuple("abcdefghijklABCDEFGHIJKL")


@pytest.mark.parametrize(
    ("one", "other", "pairs"),
    [
        (("Male", "x"), ("male ", "x"), [("Male", "male ")]),
        (("a b", "ab"), ("ab",), [("a b", "ab")]),
        ((1,), ("1",), [(1, "1")]),
        (("A", "a"), ("A", "a", "b"), []),
        ((*CASED, "The"), (*CASED, "the"), []),
    ],
)
def test_names_that_differ_in_case_or_spaces_are_found_unless_they_are_meant(one, other, pairs):
    unions = Unions()
    for names in (one, other):
        unions.add({"key": names})
    assert [found[1:] for found in unions.similar()] == pairs


@pytest.mark.parametrize(
    ("lists", "pairs"),
    [
        ([(38.9, 428), ("038.9", "428.0")], [(38.9, "038.9")]),
        ([("a",), ("a", "b"), ("x", "y")], [("x", "a")]),
        ([("a",), ("b",), ("a", "b")], []),
        ([("a",), ()], []),
    ],
)
def test_a_site_that_shares_no_name_is_found_in_any_order(lists, pairs):
    for order in permutations(lists):
        unions = Unions()
        for names in order:
            unions.add({"key": names})
        assert [found[1:] for found in unions.unshared()] == pairs

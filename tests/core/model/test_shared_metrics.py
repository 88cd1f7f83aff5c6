"""The best round is found from like scores, whoever is absent, joins or changes weight."""

import math

import numpy as np
import pytest

from p2pfl_torrent.core.model.shared_metrics import (
    BEST_ROUND,
    SCORERS,
    MetricTerms,
    Scorer,
    Standing,
    encode_metrics,
    read_standing,
)

TERMS = MetricTerms(("loss",), "loss", False, 3)
LEVELS = {"easy": 1.0, "usual": 2.0, "hard": 9.0}


def run(loss, weight=lambda site, round: 10, rounds=12, remembers=True, without=()):
    """Return the standing after each round. ``loss(site, round)`` is None for an absent site."""
    standings, scores = [Standing({})], {}
    for round in range(1, rounds + 1):
        before, updates, weights = standings[-1], [], []
        for site in LEVELS:
            if (value := loss(site, round)) is not None:
                scores[site, round - 1] = value if remembers else None
                weights.append(weight(site, round))
                scorer = Scorer(site, weights[-1], scores.get((site, before.best_round)))
                updates.append(encode_metrics(TERMS, {"loss": value}, before, scorer))
        state = {
            name: np.average([update[name] for update in updates], 0, weights)
            for name in updates[0]
            if name not in without
        }
        state[BEST_ROUND] = updates[0][BEST_ROUND]
        standings.append(read_standing(TERMS, round, state, is_masked=False))
        if standings[-1].should_stop:
            break
    return standings


def valley(site, round):
    """The model that round 6 starts from is the best."""
    return LEVELS[site] + 0.01 * abs(round - 6)


@pytest.mark.parametrize("site", LEVELS)
@pytest.mark.parametrize(
    "absent", [{4}, {3, 4}, {8}, {1}, {1, 2}, range(3, 13), range(8, 13)], ids=str
)
def test_an_absent_site_changes_neither_the_best_round_nor_ends_the_run(site, absent):
    standings = run(lambda s, round: None if s == site and round in absent else valley(s, round))
    assert standings[-1].best_round == 5
    assert standings[-1].should_stop
    assert 9 <= len(standings) - 1 <= 10


def test_a_round_that_only_the_absent_site_would_find_worse_is_not_the_best():
    def loss(site, round):
        if site == "hard":
            return None if round == 3 else 9 + round
        return LEVELS[site] - 0.1 * round

    assert {each.best_round for each in run(loss)[1:]} == {0}


def test_changing_numbers_of_samples_do_not_make_a_round_better():
    standings = run(valley, lambda site, round: 1 if (site, round) == ("hard", 3) else 10 + round)
    assert (standings[-1].best_round, len(standings) - 1) == (5, 9)
    assert not any(each.changed_for for each in standings)


@pytest.mark.parametrize("bad", [math.inf, math.nan])
def test_a_model_that_fails_at_one_site_is_never_the_best(bad):
    standings = run(lambda site, round: bad if site == "hard" and round > 2 else 9 - round / 10)
    assert (standings[-1].best_round, len(standings) - 1) == (1, 5)


def test_without_scores_of_the_best_round_a_lasting_change_begins_the_search_again():
    def loss(site, round):
        return None if site == "easy" and round > 1 else valley(site, round)

    standings = run(loss, remembers=False)
    assert [each.is_restarted for each in standings].index(True) == 4
    assert standings[-1].best_round == 5


def test_a_swarm_of_an_earlier_version_compares_the_means():
    standings = run(valley, without=[SCORERS])
    assert (standings[-1].best_round, len(standings) - 1) == (5, 9)

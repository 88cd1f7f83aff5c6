"""``site.mean`` returns one score of the swarm's model at all sites, or says that it cannot."""

import math
import threading

import pytest
import torch

from p2pfl_torrent import SumError, attach
from tests.integrations.test_delivered_model import recorded_warnings
from tests.integrations.test_site import alone, round_ends, together
from tests.integrations.test_sync import steps
from tests.peer.swarms import TEST_TIMEOUT


def test_a_mean_is_the_same_at_all_sites_also_after_the_loop():
    def program(number, model, options):
        site = attach(model, num_samples=1, epochs=2, **options)
        means = []
        for epoch in range(2):
            site.step()
            means.append(site.mean(torch.tensor(epoch + 4.0 * number), weight=1 + 2 * number))
            means.append(site.mean([math.nan, 7][number], weight=number))
        return (
            means,
            [site.mean(number + each) for each in range(3)],
            str(site.mean([1, math.inf][number])),
        )

    assert together(program) == [([3, 7, 4, 7], [0.5, 1.5, 2.5], "nan")] * 2


@pytest.mark.thorough
@pytest.mark.parametrize("ending", ["closes", "drops its site", "begins another"])
def test_a_final_mean_does_not_wait_for_a_site_that_has_gone_on(ending):
    has_mean = threading.Event()

    def program(number, model, options):
        site = attach(model, num_samples=1, rounds=1, **options)
        site.step()
        if number:
            mean = site.mean(1)
            has_mean.set()
            return mean
        if ending == "closes":
            site.close()
        elif ending == "drops its site":
            del site
        else:
            round_ends(alone(rounds=1))
        return has_mean.wait(TEST_TIMEOUT)

    with recorded_warnings() as messages:
        has_ended, mean = together(program)
    assert has_ended
    assert math.isnan(mean)
    assert messages == [
        "site.mean returns NaN, because too few sites have made the call at this place."
    ]


@pytest.mark.thorough
def test_a_site_that_stays_for_means_leaves_a_tuned_model_alone():
    def program(number, model, options):
        site = attach(model, num_samples=1, rounds=1, **options)
        site.step()
        model.learn(5)
        site.close()
        return model.value

    assert together(program) == [5, 5]


def over_epochs(lengths, epochs=(3, 3, 3)):
    def program(number, model, options):
        total = 10 * epochs[number]
        with attach(
            model, num_samples=1, total_steps=total, epochs=epochs[number], **options
        ) as site:
            seen = []
            for length in lengths[number]:
                steps(site, model, length, number)
                seen.append((site.mean(number), model.value))
        return seen

    return program


@pytest.mark.thorough
@pytest.mark.parametrize("rounds", [6, 30], ids=["within a round", "between rounds"])
@pytest.mark.parametrize("odd", [0, 2], ids=["first epoch", "last epoch"])
def test_a_site_that_has_skipped_a_batch_gets_the_mean_of_the_others(odd, rounds):
    lengths = [10, 10, 10]
    lengths[odd] = 9
    with recorded_warnings() as messages:
        results = together(over_epochs([lengths, [10] * 3, [10] * 3]), 3, rounds=rounds)
    assert results[0] == results[1] == results[2]
    assert [mean for mean, _ in results[0]] == [1.5 if each == odd else 1 for each in range(3)]
    assert sum("the scores of only 2 of 3 sites" in each for each in messages) == 3


@pytest.mark.thorough
def test_a_site_that_has_taken_a_further_step_meets_the_others_again():
    with recorded_warnings() as messages:
        first, second = together(over_epochs([(11, 10, 10), [10] * 3]), rounds=6)
    assert first == second
    assert [mean for mean, _ in first] == [1, 0.5, 0.5]
    assert len(messages) == 2


@pytest.mark.thorough
def test_a_mean_of_own_models_is_refused():
    def program(*given):
        with pytest.raises(SumError, match=r"within a round.* site.sync\(\).* site.step\(\)"):
            over_epochs([[3], [3]])(*given)

    with recorded_warnings():
        together(program, rounds=6)


@pytest.mark.thorough
def test_unequal_epochs_are_refused_at_the_first_mean():
    def program(number, model, options):
        site = attach(model, num_samples=1, total_steps=12, epochs=[2, 3][number], **options)
        steps(site, model, [6, 4][number])
        if number:
            with pytest.raises(SumError, match=r"after round 2.* equally many epochs"):
                site.mean(1)
        site.close()

    with recorded_warnings():
        together(program, rounds=6)


@pytest.mark.thorough
def test_with_overlap_a_mean_without_the_call_says_whose_scores_it_has():
    def program(number, model, options):
        site = attach(model, num_samples=1, epochs=2, **options)
        site.step()
        mean = site.mean(number)
        site.step()
        return mean

    with recorded_warnings() as messages:
        assert together(program, federate__overlap=True) == [0.5, 0.5]
    assert len(messages) == 2
    assert all("the sites' own models" in each and "site.sync()" in each for each in messages)


def test_a_mean_needs_a_number():
    site = alone(rounds=1)
    with pytest.raises(SumError, match="a weight of 0 or more"):
        site.mean(1, weight=-1)
    round_ends(site)

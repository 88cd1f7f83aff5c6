"""When further connections are tried, kept, closed and replaced."""

import pytest

from p2pfl_torrent.overlay.parallel.parallel_connections import usual_connections
from p2pfl_torrent.overlay.parallel.trial_rule import Sample, Sampler, Situation, TrialRule

MB = 1_000_000


class Transfer:
    """Gives a rule a sample every half second. Further connections open as soon as it asks."""

    def __init__(self):
        self.rule = TrialRule()
        self.now = 0.0
        self.requests = []

    def send(self, seconds, single, parallel=None, *, size=10 * MB, has_lost=False):
        """The rates are in MB/s; without a ``parallel`` one, further connections are refused."""
        for _ in range(int(2 * seconds)):
            self.now += 0.5
            has_further = self.rule.is_wanted and parallel is not None
            rate = MB * (parallel if has_further else single)
            situation = Situation(has_further, has_lost, others_have_kept=False)
            if self.rule.record(Sample(rate, rate, size), situation, self.now):
                self.requests.append((self.now, self.rule.is_wanted))
        return self.requests


@pytest.mark.parametrize(
    ("single", "parallel", "size", "requests"),
    [
        (2, 8, 10 * MB, [(1, True)]),
        (40, 55, 10 * MB, [(1, True)]),
        (0.15, 1, 10 * MB, [(1, True)]),
        (12, 12.5, 10 * MB, [(1, True), (5, False)]),
        (0.9, 1.3, 10 * MB, [(1, True), (3, False)]),
        (2, 8, MB // 2, []),
        (0.05, 0.4, 10 * MB, []),
    ],
    ids=[
        "lost packets",
        "TCP's largest window",
        "many lost packets",
        "a full link",
        "the scatter of a slow link",
        "short transfers",
        "a very slow link",
    ],
)
def test_the_cases_of_a_trial(single, parallel, size, requests):
    assert Transfer().send(60, single, parallel, size=size) == requests


@pytest.mark.parametrize("others_have_kept", [False, True])
def test_a_gain_at_the_cost_of_others_counts_only_if_they_have_several(others_have_kept):
    rule = TrialRule()
    for second in range(10):
        own_rate = 5 * MB if rule.is_wanted else MB
        situation = Situation(rule.is_wanted, False, others_have_kept)
        rule.record(Sample(10 * MB, own_rate, 10 * MB), situation, second)
    assert rule.is_wanted == rule.is_kept == others_have_kept


@pytest.mark.parametrize(("failed_rate", "is_tried"), [(1.2, False), (0.1, True), (10, True)])
def test_an_uplink_that_another_trial_has_found_full_is_not_tried_again(failed_rate, is_tried):
    rule = TrialRule()
    situation = Situation(False, False, False, failed_rates=(failed_rate * MB,))
    for second in range(5):
        rule.record(Sample(MB, MB, 10 * MB), situation, second)
    assert rule.is_wanted == is_tried


@pytest.mark.parametrize(
    ("seconds", "single", "failed_rate", "is_ended"),
    [
        (2, 1.2, 1.1, True),
        (2, 0.3, 1.1, False),
        (2, 10, 11, False),
        (0.5, 1.2, 1.1, False),
        (10, 1.2, 1.1, False),
    ],
    ids=["a full link", "a lower rate", "a fast link", "no trial yet", "kept already"],
)
def test_a_failure_on_a_slow_uplink_ends_the_other_trials(seconds, single, failed_rate, is_ended):
    transfer = Transfer()
    transfer.send(seconds, single, 8)
    was_wanted = transfer.rule.is_wanted
    assert transfer.rule.share_failure(failed_rate * MB, transfer.now) == is_ended
    assert transfer.rule.is_wanted == (was_wanted and not is_ended)


@pytest.mark.parametrize(("single", "is_wanted"), [(10, True), (1.2, False)])
def test_short_transfers_end_a_trial_only_on_a_slow_link(single, is_wanted):
    transfer = Transfer()
    transfer.send(1, single, single)
    short = Sample(single * MB / 2, single * MB / 2, MB, begins_transfer=True)
    situation = Situation(has_further=True, has_lost=False, others_have_kept=False)
    for second in range(2, 20):
        transfer.rule.record(short, situation, second)
    assert transfer.rule.is_wanted == is_wanted


def test_a_burst_on_a_slow_link_prolongs_a_trial_only_until_the_mean_is_slow():
    transfer = Transfer()
    transfer.send(2.5, 1.2, 1.2)
    transfer.send(0.5, 1.2, 3)
    assert transfer.send(10, 1.2, 1.2) == [(1, True), (3.5, False)]


def test_a_short_transfer_tries_connections_that_are_open_already():
    rule = TrialRule()
    situation = Situation(has_further=True, has_lost=False, others_have_kept=False)
    assert [rule.record(Sample(MB, MB, 1000), situation, now) for now in (1, 2)] == [False, True]


def test_kept_connections_stay_whatever_the_later_rates_are():
    transfer = Transfer()
    transfer.send(10, 2, 8)
    assert transfer.send(1000, 2, 1) == [(1, True)]


def test_failed_trials_are_repeated_ever_more_seldom():
    begun = [when for when, is_wanted in Transfer().send(5000, 12, 12) if is_wanted]
    assert begun == [1, 605, 1809, 4213]


def test_a_trial_is_repeated_at_once_if_one_connection_slows_down():
    transfer = Transfer()
    transfer.send(10, 10, 11)
    transfer.send(10, 2, 11)
    assert [is_wanted for _, is_wanted in transfer.requests] == [True, False, True]


def test_a_link_that_keeps_slowing_down_gets_three_trials():
    transfer = Transfer()
    for rate in (100, 45, 20, 9, 4):
        transfer.send(20, rate, rate)
    assert sum(is_wanted for _, is_wanted in transfer.requests) == 3


def test_refused_connections_are_requested_once_an_hour():
    assert Transfer().send(4000, 2) == [(1, True), (3601, True)]


def test_lost_connections_are_replaced_ever_more_seldom():
    transfer = Transfer()
    transfer.send(10, 2, 8)
    times = [when for when, _ in transfer.send(60, 2, 8, has_lost=True)]
    assert times == [1, 10.5, 14.5, 22.5, 38.5]


def test_a_sample_has_the_rate_of_the_host_and_no_pause():
    sampler = Sampler()
    assert sampler.end_pause(0, 0.1, 0.0)
    assert sampler.add(100, 300, 0.1, 0.25) is None
    assert not sampler.end_pause(300, 0.1, 0.3)
    assert sampler.add(100, 600, 0.1, 0.5) == Sample(1200, 400, 200, begins_transfer=True)
    assert sampler.add(100, 900, 0.1, 1.0) == Sample(600, 200, 300, begins_transfer=False)
    assert sampler.end_pause(5000, 0.1, 10.0)
    assert sampler.add(50, 5050, 0.1, 11.0) == Sample(50, 50, 50, begins_transfer=True)


@pytest.mark.parametrize(("neighbours", "count"), [(0, 8), (2, 8), (3, 5), (8, 2), (9, 1), (99, 1)])
def test_a_peer_has_about_sixteen_connections(neighbours, count):
    assert usual_connections(neighbours) == count


@pytest.mark.parametrize(("rate", "is_kept"), [(0.2, False), (1, True)])
def test_a_hop_of_circuits_needs_a_gain_only_on_a_slow_link(rate, is_kept):
    rule = TrialRule()
    for second in range(10):
        situation = Situation(rule.is_wanted, has_lost=False, others_have_kept=False, is_hop=True)
        rule.record(Sample(rate * MB, rate * MB, 10 * MB), situation, second)
    assert rule.is_wanted == rule.is_kept == is_kept

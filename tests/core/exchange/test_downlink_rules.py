"""Which downlink a member reports, which reports count, and how long overtime lasts."""

import math

import pytest

from p2pfl_torrent.core.adaptation.observations import Observations
from p2pfl_torrent.core.adaptation.rules import choose_downlink, slowest_downlink
from p2pfl_torrent.core.exchange.overtime import Overtime
from p2pfl_torrent.core.membership.statements import read_downlink

LEAST = 100


@pytest.mark.parametrize(
    ("recent", "reported"),
    [
        ([], 0),
        ([500, 300], 300),
        ([500, 0], 0),
        ([500, 20], 500),
        ([0, 20, 30], 0),
        ([500, 10, 20, 30], 30),
    ],
)
def test_a_member_reports_a_hopeless_link_only_after_three_rounds(recent, reported):
    assert choose_downlink(recent, LEAST) == reported


def test_only_live_members_count_whose_links_are_slow_but_not_hopeless():
    seen = Observations(downlinks={"fast": 0, "slow": 400, "hopeless": 1, "dead": 200})
    assert slowest_downlink(seen, ["fast", "slow", "hopeless", "new"], LEAST) == 400
    assert slowest_downlink(seen, ["fast", "hopeless"], LEAST) == math.inf


@pytest.mark.parametrize(
    ("entry", "rate"), [("8000", 8000), ("", 0), ("-1", 0), ("1e9", 0), ("9" * 200, 0)]
)
def test_a_malformed_downlink_counts_as_none(entry, rate):
    addrs = ["/result/activity/1/training/0/", f"/result/downlink/{entry}", "/ip4/127.0.0.1/tcp/1"]
    assert read_downlink(addrs) == rate


class Clock:
    began_at = 100.0

    def is_over(self, now):
        return now >= 130


def test_overtime_ends_after_twice_the_round_whatever_a_holder_does():
    overtime = Overtime()
    assert overtime.poll(Clock(), 120)
    assert overtime.seconds(125) == 0
    assert [overtime.poll(Clock(), now) for now in (130, 189, 190)] == [True, True, False]
    assert overtime.seconds(190) == 60

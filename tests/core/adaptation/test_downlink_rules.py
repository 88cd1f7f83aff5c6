"""Which downlink a member reports, and which reports count."""

import math

import pytest

from p2pfl_torrent.core.adaptation.downlink_rules import choose_downlink, slowest_downlink
from p2pfl_torrent.core.adaptation.observations import Observations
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

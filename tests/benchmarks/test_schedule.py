"""Links that streams share on virtual time, and a round on them."""

from __future__ import annotations

import pytest

from benchmarks.harness.link_namespaces import LinkRates
from benchmarks.harness.links_bound import Goodput
from benchmarks.speed.schedule import FairLinks, run
from p2pfl_torrent.core.peers import PeerId

A, B, C = PeerId("a"), PeerId("b"), PeerId("c")


def test_streams_share_links_with_max_min_fairness() -> None:
    links = FairLinks({A: Goodput(10.0, 8.0), B: Goodput(10.0, 100.0), C: Goodput(2.0, 100.0)}, 0.0)
    links.assign_rates([(B, A), (C, A), (B, C)])
    assert links.rates == {(C, A): 2.0, (B, A): 5.0, (B, C): 5.0}
    links.assign_rates([(B, A), (C, A)])
    assert links.rates == {(C, A): 2.0, (B, A): 6.0}


@pytest.mark.parametrize("kernel_bytes", [0.0, 25_000.0])
def test_a_round_takes_what_its_links_need(kernel_bytes: float) -> None:
    devices = [
        ("fast", LinkRates(8e6, 8e6)),
        ("slow", LinkRates(8e5, 8e5)),
        ("slow", LinkRates(8e5, 8e5)),
    ]
    found = run(devices, 10.0, kernel_bytes, 0.1, seed=1)
    assert 1.0 <= found.ratio < 1.5
    assert found.twice < 0.02

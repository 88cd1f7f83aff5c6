"""The members that are responsible for each chunk in the mode ``reduce``."""

from collections import Counter

import pytest

from p2pfl_torrent.core.adaptation.lead_rules import rate_candidates
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.reduce.committees import (
    Committees,
    chunks_to_share_out,
)

CHUNKS, ROUND = 128, 2


def peers(count):
    return [PeerId(f"peer-{number:02}") for number in range(count)]


def committees(members, uplinks=None, punctual=(), joined=None):
    live = {**dict.fromkeys(members, 1), **(joined or {})}
    return Committees(7, ROUND, CHUNKS, rate_candidates(live, ROUND, uplinks or {}, punctual))


def leads(chosen):
    return Counter(chosen.of(chunk)[0] for chunk in range(CHUNKS))


@pytest.mark.parametrize("count", [1, 2, 3, 5, 10, 16, 32])
def test_equal_members_lead_about_as_many_chunks(count):
    chosen = committees(peers(count))
    assert {len(set(chosen.of(chunk))) for chunk in range(CHUNKS)} == {min(4, count)}
    assert max(leads(chosen).values()) <= CHUNKS / count + 2


def test_a_death_keeps_the_other_members_in_their_committees():
    before, after = committees(peers(20)), committees(peers(19))
    for chunk in range(CHUNKS):
        assert set(before.of(chunk)) - {"peer-19"} <= set(after.of(chunk))
        assert all(after.may_sign(peer, chunk) for peer in before.of(chunk))


def test_other_members_may_not_sign():
    chosen = committees(peers(20))
    for chunk in range(CHUNKS):
        assert {peer for peer in peers(20) if chosen.may_sign(peer, chunk)} == set(chosen.of(chunk))


def test_fast_members_lead_and_slow_ones_do_not():
    rates = [100, 50, 50, 10, 10, 5, 5, 5, 5]
    led = leads(committees(peers(9), dict(zip(peers(9), rates, strict=True))))
    assert led.keys() == set(peers(3))
    assert led["peer-00"] > 1.4 * led["peer-01"]


def test_a_member_that_boasts_of_its_uplink_does_not_get_all_chunks():
    uplinks = {**dict.fromkeys(peers(10), 10), PeerId("peer-00"): 1 << 40}
    led = leads(committees(peers(10), uplinks))
    assert len(led) == 10
    assert led["peer-00"] < 0.6 * CHUNKS


def test_members_that_were_late_or_join_later_lead_nothing():
    chosen = committees(peers(6), punctual=peers(5), joined={PeerId("peer-00"): ROUND + 1})
    assert leads(chosen).keys() == set(peers(5)[1:])


@pytest.mark.parametrize(("count", "each"), [(3, 1), (5, 1), (10, 2), (16, 4)])
def test_balanced_leads_have_equal_shares_in_the_same_committees(count, each):
    candidates = rate_candidates(dict.fromkeys(peers(count), 1), ROUND, {}, ())
    chunks = range(count * each)
    greedy, balanced = (Committees(7, ROUND, len(chunks), candidates, on) for on in (False, True))
    assert Counter(balanced.of(k)[0] for k in chunks) == dict.fromkeys(peers(count), each)
    assert all(set(greedy.of(k)) == set(balanced.of(k)) for k in chunks)


@pytest.mark.parametrize("count", [5, 10, 30, 60])
def test_with_a_small_model_hardly_a_member_leads_two_chunks(count):
    candidates = rate_candidates(dict.fromkeys(peers(count), 1), ROUND, {}, ())
    chunks = range(chunks_to_share_out(count, 1 << 20))
    rounds = [Committees(7, round, len(chunks), candidates, True) for round in range(1, 21)]
    assert sum(len({each.of(k)[0] for k in chunks}) < len(chunks) for each in rounds) <= 3


def test_with_a_chunk_for_each_member_nearly_always_each_leads_one_and_checks_one():
    candidates = rate_candidates(dict.fromkeys(peers(6), 1), ROUND, {}, ())

    def even_rounds(place, is_balanced):
        rounds = (Committees(7, k, 6, candidates, is_balanced) for k in range(100))
        return sum(len({each.of(chunk)[place] for chunk in range(6)}) == 6 for each in rounds)

    assert even_rounds(0, False) < 99 <= even_rounds(0, True)
    assert even_rounds(1, False) < 10 < 80 <= even_rounds(1, True)

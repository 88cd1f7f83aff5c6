"""Missing manifests are requested from the right peers, and no more often than necessary."""

import math

from p2pfl_torrent.core.membership.member_table import MAX_MEMBERS
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.manifest_requests import (
    HEDGE_AFTER,
    MANIFEST_TIMEOUT,
    MAX_OFFERS,
    MAX_OPEN_REQUESTS,
    ManifestRequests,
)

A, B, C = PeerId("a"), PeerId("b"), PeerId("c")
U, V = UpdateId(b"u" * 32), UpdateId(b"v" * 32)
LATER = MANIFEST_TIMEOUT + 0.5


def numbered(number: int) -> UpdateId:
    return UpdateId(number.to_bytes(32, "big"))


def test_an_announced_manifest_is_requested_once() -> None:
    requests = ManifestRequests(8)
    requests.add_offer(A, U, 1, [0, 3], 0)
    assert requests.next_requests(0.0, 2) == [(A, U)]
    assert requests.next_requests(1.0, 2) == []


def test_a_slow_manifest_is_requested_from_others_and_then_again() -> None:
    requests = ManifestRequests(8)
    requests.add_offer(A, U, 1, [0], 0)
    requests.add_offer(B, U, 1, [0], 0)
    assert requests.next_requests(0.0, 2) == [(A, U)]
    assert requests.next_timeout() == HEDGE_AFTER
    assert requests.next_requests(HEDGE_AFTER, 2) == [(B, U)]
    assert (
        requests.next_requests(2 * HEDGE_AFTER, 2) == []
    )  # both may be sending it over a slow link
    assert requests.next_timeout() == HEDGE_AFTER + MANIFEST_TIMEOUT
    assert requests.next_requests(HEDGE_AFTER + MANIFEST_TIMEOUT, 2) == [(A, U)]
    requests.remove_offer(A, U)
    assert requests.next_requests(3 * LATER, 2) == [(B, U)]
    assert requests.next_requests(3 * LATER + HEDGE_AFTER, 2) == []
    assert requests.next_requests(4 * LATER, 2) == [(B, U)]


def test_a_slow_manifest_is_requested_from_a_new_holder_at_once() -> None:
    requests = ManifestRequests(8)
    requests.add_offer(A, U, 1, [0], 0)
    assert requests.next_requests(0.0, 2) == [(A, U)]
    requests.add_offer(B, U, 1, [0], 0)
    assert requests.next_requests(HEDGE_AFTER / 2, 2) == []
    assert requests.next_requests(HEDGE_AFTER, 2) == [(B, U)]
    assert requests.next_requests(2 * HEDGE_AFTER, 2) == []
    requests.add_offer(C, U, 1, [0], 0)
    assert requests.next_requests(2 * HEDGE_AFTER, 2) == [(C, U)]


def test_a_false_round_does_not_delay_or_drop_a_manifest() -> None:
    requests = ManifestRequests(8)
    requests.next_requests(0.0, 4)
    requests.add_offer(A, U, 1000, [], 0)  # it belongs to round 4
    assert requests.next_requests(0.0, 4) == []
    requests.add_offer(B, U, 4, [0], 0)
    assert [update for _, update in requests.next_requests(0.0, 4)] == [U]
    requests.add_offer(A, V, 1, [], 0)  # this one too
    requests.add_offer(B, V, 4, [0], 0)
    requests.remove_before(3)
    assert set(requests.pop(V)) == {A, B}


def test_after_no_manifest_another_peer_is_asked_at_once() -> None:
    requests = ManifestRequests(8)
    requests.add_offer(A, U, 1, [0], 0)
    requests.add_offer(B, U, 1, [0], 0)
    requests.next_requests(0.0, 2)
    requests.remove_offer(A, U)
    assert requests.next_requests(0.0, 2) == [(B, U)]
    requests.remove_peer(B)
    assert requests.next_requests(0.0, 2) == []
    assert len(requests) == 0


def test_a_known_header_waits_for_an_announcement() -> None:
    requests = ManifestRequests(8)
    requests.add_header(U, 1)
    assert requests.next_requests(0.0, 2) == []
    assert requests.next_timeout() == math.inf
    requests.add_offer(A, U, None, [1], 0)
    assert requests.next_requests(0.0, 2) == [(A, U)]
    requests.remove_offer(A, U)
    assert len(requests) == 1


def test_manifests_of_later_rounds_wait_for_their_round() -> None:
    requests = ManifestRequests(8)
    requests.add_offer(A, U, 5, [0], 0)
    requests.add_offer(A, V, None, [0], 0)
    assert requests.next_requests(0.0, 4) == [(A, V)]
    requests.defer_to_round(V, 6)
    assert requests.next_requests(LATER, 5) == [(A, U)]
    assert requests.next_requests(LATER, 6) == [(A, V)]


def test_the_announced_chunks_are_returned_with_the_manifest() -> None:
    requests = ManifestRequests(8)
    requests.add_offer(A, U, 1, [0, 3], 0)
    requests.add_offer(A, U, None, [4], 0)
    requests.add_offer(B, U, 1, [7], 3)
    offers = requests.pop(U)
    assert {peer: (list(o.chunks), o.merged_in) for peer, o in offers.items()} == {
        A: ([0, 3, 4], 0),
        B: ([7], 3),
    }
    assert requests.pop(U) == {}


def test_manifests_of_old_rounds_are_dropped() -> None:
    requests = ManifestRequests(8)
    requests.add_offer(A, U, 1, [0], 0)
    requests.add_offer(A, V, 2, [0], 0)
    requests.remove_before(2)
    assert requests.next_requests(0.0, 2) == [(A, V)]
    assert len(requests) == 1


def test_a_manifest_of_an_unknown_round_is_dropped_a_round_later() -> None:
    """It may belong to the round that begins, and peers announce each chunk only once."""
    requests = ManifestRequests(8)
    requests.add_offer(A, U, None, [0], 0)
    requests.add_offer(B, U, None, [5], 0)
    requests.remove_before(2)
    assert {peer: list(offer.chunks) for peer, offer in requests.pop(U).items()} == {A: [0], B: [5]}
    requests.add_offer(A, U, None, [0], 0)
    requests.remove_before(2)
    requests.remove_before(3)
    assert len(requests) == 0


def test_the_announcements_of_a_peer_are_limited() -> None:
    requests = ManifestRequests(8)
    for number in range(2 * MAX_OFFERS):
        requests.add_offer(A, numbered(number), 1, [0], 0)
    assert len(requests) == MAX_OFFERS
    requests.add_offer(B, U, 1, [0], 0)
    assert (B, U) in requests.next_requests(0.0, 2)
    requests.pop(numbered(0))
    requests.add_offer(A, V, 1, [0], 0)
    assert len(requests) == MAX_OFFERS + 1


def test_a_newcomer_gets_all_manifests_of_the_largest_swarm() -> None:
    """Its only neighbour announces four rounds: two old ones, the current and the next."""
    requests = ManifestRequests(8)
    rounds = 4  # the default of max_staleness is 2
    for number in range(MAX_MEMBERS * rounds):
        requests.add_offer(A, numbered(number), 1 + number // MAX_MEMBERS, [0, 5], 0)
    got = 0
    while pairs := requests.next_requests(0.0, rounds):
        for peer, update in pairs:
            assert list(requests.pop(update)[peer].chunks) == [0, 5]
            got += 1
    assert got == MAX_MEMBERS * rounds


def test_the_requests_to_one_peer_are_limited() -> None:
    requests = ManifestRequests(8)
    for number in range(3 * MAX_OPEN_REQUESTS):
        requests.add_offer(A, numbered(number), 1, [0], 0)
    first = requests.next_requests(0.0, 2)
    assert len(first) == MAX_OPEN_REQUESTS
    requests.pop(first[0][1])
    assert len(requests.next_requests(1.0, 2)) == 1
    assert len(requests.next_requests(LATER, 2)) == MAX_OPEN_REQUESTS - 1
    timeout = requests.next_timeout()
    assert timeout == 1.0 + MANIFEST_TIMEOUT  # manifests that wait for a busy peer do not count


def test_requests_are_spread_over_the_peers() -> None:
    requests = ManifestRequests(8)
    for number in range(10):
        for peer in (A, B):
            requests.add_offer(peer, numbered(number), 1, [0], 0)
    pairs = [peer for peer, _ in requests.next_requests(0.0, 2)]
    assert pairs.count(A) == pairs.count(B) == 5


def test_prefetching_requests_a_later_manifest_once_and_again_in_its_round() -> None:
    requests = ManifestRequests(8)
    requests.add_offer(A, U, 7, [0], 0)
    assert requests.next_requests(0.0, 2) == []
    requests.set_prefetching(True)
    assert requests.next_requests(0.0, 2) == [(A, U)]
    requests.defer_to_round(U, 7)
    requests.add_offer(B, U, 7, [1], 0)
    assert requests.next_requests(1.0, 2) == []
    requests.set_prefetching(False)
    assert requests.next_requests(1.0, 6) == []
    assert requests.next_requests(1.0, 7) == [(A, U)]

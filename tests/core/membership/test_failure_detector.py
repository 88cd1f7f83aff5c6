"""The failure detector: silence, probes, and timeouts that adapt to slow links."""

import pytest

from p2pfl_torrent.core.membership.failure_detector import (
    MAX_PATIENCE,
    FailureDetector,
    FailureDetectorPolicy,
    ping_interval,
)
from p2pfl_torrent.core.membership.local_health import MAX_MULTIPLIER
from p2pfl_torrent.core.peers import PeerId

A = PeerId("a")
POLICY = FailureDetectorPolicy()


def watching(now: float = 0.0, *, was_seen: bool = True) -> FailureDetector:
    detector = FailureDetector(POLICY)
    detector.watch([A], now)
    if was_seen:
        detector.mark_seen(A, now)
    return detector


def is_probe_due(detector: FailureDetector, now: float) -> bool:
    return list(detector.peers_to_probe(now)) == [A]


def test_a_fast_link_has_the_default_timeouts() -> None:
    detector = watching()
    for second in range(10):
        detector.mark_seen(A, float(second), 0.001)
    assert detector.probe_timeout(A) == POLICY.probe_timeout
    assert not is_probe_due(detector, 9 + POLICY.probe_after - 0.01)
    assert is_probe_due(detector, 9 + POLICY.probe_after)


def test_a_slow_link_has_longer_timeouts() -> None:
    detector = watching()
    for second in range(30):
        detector.mark_seen(A, float(second), 1.0)
    timeout = POLICY.min_round_trips * 1.0
    assert detector.probe_timeout(A) == pytest.approx(timeout, rel=0.05)
    assert not is_probe_due(detector, 29 + 0.9 * timeout)
    assert is_probe_due(detector, 29 + 1.1 * timeout)


def test_timeouts_have_an_upper_bound() -> None:
    detector = watching()
    detector.mark_seen(A, 0.0, 1000.0)
    assert detector.probe_timeout(A) == POLICY.max_timeout


def test_a_short_silence_is_no_reason_to_suspect() -> None:
    detector = watching()
    detector.mark_seen(A, 1.0)
    assert not detector.should_suspect(A, 1.0 + POLICY.suspect_after - 0.01)
    assert detector.should_suspect(A, 1.0 + POLICY.suspect_after)


def test_a_neighbour_that_is_still_being_dialled_has_more_time() -> None:
    detector = watching(was_seen=False)
    assert not is_probe_due(detector, POLICY.first_contact - 0.01)
    assert not detector.should_suspect(A, POLICY.first_contact - 0.01)
    assert is_probe_due(detector, POLICY.first_contact)
    assert detector.should_suspect(A, POLICY.first_contact)
    detector.edge_lost(A)  # the dial has failed
    assert detector.should_suspect(A, 0.1)


def test_an_overloaded_peer_waits_longer_and_ignores_lost_edges() -> None:
    detector = watching()
    detector.edge_lost(A)
    assert detector.should_suspect(A, 0.1)
    for _ in range(20):
        detector.health.request_finished(in_time=False)
        detector.health.record_tick(0.5, 0.25)
    assert detector.probe_timeout(A) == MAX_MULTIPLIER * POLICY.probe_timeout
    assert not detector.should_suspect(A, MAX_MULTIPLIER * POLICY.suspect_after - 0.01)
    assert detector.should_suspect(A, MAX_MULTIPLIER * POLICY.suspect_after)


def test_a_lost_edge_is_probed_at_once_until_bytes_are_received() -> None:
    detector = watching()
    detector.mark_seen(A, 1.0)
    assert detector.edge_lost(A)
    assert is_probe_due(detector, 1.0)
    assert detector.should_suspect(A, 1.0)
    detector.mark_seen(A, 1.1)
    assert not is_probe_due(detector, 1.1)
    assert not detector.should_suspect(A, 1.1)


def test_probes_of_one_peer_are_spaced() -> None:
    detector = watching()
    assert detector.begin_probe(A)
    assert not detector.begin_probe(A)
    assert not is_probe_due(detector, 5.0)
    detector.end_probe(A, 5.0)
    assert not is_probe_due(detector, 5.5)
    assert is_probe_due(detector, 6.0)


def test_a_peer_that_only_others_reach_is_suspected_less_often() -> None:
    detector = watching()
    waits = []
    now = 0.0
    for _ in range(6):
        detector.record_replaced(A, now, unseen=True)
        start = now
        while not detector.should_suspect(A, now):
            now += 0.25
        waits.append(now - start)
    assert waits == sorted(waits)
    assert waits[-1] == MAX_PATIENCE * POLICY.suspect_after
    detector.mark_seen(A, now)
    assert detector.should_suspect(A, now + POLICY.suspect_after)


def test_a_peer_that_is_not_watched_is_never_probed() -> None:
    detector = watching()
    detector.watch([], 1.0)
    assert not list(detector.peers_to_probe(100.0))
    assert not detector.should_suspect(A, 100.0)
    assert not detector.edge_lost(A)


def test_a_pause_of_this_process_does_not_count_as_silence() -> None:
    detector = watching()
    detector.mark_seen(A, 1.0)
    detector.process_paused(60.0, 61.5)
    assert detector.silence(A, 61.5) == pytest.approx(0.5)
    detector.process_paused(60.0, 62.0)
    assert detector.silence(A, 62.0) == 0.0


def test_one_of_many_neighbours_is_not_probed_between_two_pings() -> None:
    detector, peers = FailureDetector(POLICY), [A, *(PeerId(f"p{k}") for k in range(39))]
    detector.watch(peers, 0.0)
    detector.mark_seen(A, 0.0)
    assert ping_interval(len(peers)) > POLICY.probe_after
    assert not is_probe_due(detector, 2 * ping_interval(len(peers)))
    assert is_probe_due(detector, 2 * ping_interval(len(peers)) + 1)

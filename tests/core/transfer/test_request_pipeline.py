"""One holder's link is used fully, whatever its rate and latency."""

from heapq import heappop, heappush

import pytest

from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.request_pipeline import PickerPolicy, RequestPipeline

BLOCK = 64 << 10


def utilisation(
    bytes_per_second: float,
    round_trip: float,
    queueing: float = 0.0,
    seconds: float = 60.0,
    ping_delay: float = 0.0,
) -> float:
    """Share of a link's rate that the requests to one holder make use of.

    Args:
        queueing: seconds that each request waits behind other data on its way. Pings do not show
            it.
        ping_delay: seconds for which a busy processor has held up the only ping.
    """
    pipeline = RequestPipeline(PeerId("holder"), PickerPolicy())
    pipeline.record_round_trip(round_trip + ping_delay)
    now = free_at = 0.0
    got = 0
    in_flight: list[tuple[float, int, int]] = []
    while now < seconds:
        while blocks := pipeline.blocks_allowed(BLOCK, 2 << 20):
            request = pipeline.open_request((UpdateId(b"u"), 0), 0, blocks, blocks * BLOCK, now)
            arrives = now + queueing + round_trip / 2
            free_at = max(free_at, arrives) + request.size / bytes_per_second
            heappush(in_flight, (free_at + round_trip / 2, request.number, request.size))
        now, number, size = heappop(in_flight)
        pipeline.close_request(pipeline.match_piece(number, size, now))
        got += size
    return got / now / bytes_per_second


@pytest.mark.parametrize(
    ("megabits", "round_trip"),
    [(0.128, 0.05), (2, 0.3), (10, 0.45), (100, 0.6), (100, 0.02), (1000, 0.001)],
)
def test_a_link_is_used_fully_whatever_its_latency(megabits: float, round_trip: float) -> None:
    assert utilisation(megabits * 125_000, round_trip) > 0.85


@pytest.mark.parametrize("queueing", [0.4, 0.8, 1.2])
def test_a_link_is_used_fully_although_requests_wait_behind_uploads(queueing: float) -> None:
    """Otherwise a phone that uploads would be measured as slower than it is."""
    assert utilisation(300e3, 0.003, queueing) > 0.85


def test_less_is_requested_ahead_from_fast_holders() -> None:
    """In the endgame, waiting requests are sent to other holders too."""
    policy = PickerPolicy()
    assert policy.queue_size(100e3) == 200e3
    assert policy.queue_size(1e6) == policy.max_queue_bytes
    assert policy.queue_size(100e6) == 25e6


def test_the_window_recovers_after_a_holder_was_busy() -> None:
    """Its disk may have been full for a moment, while the stream lasts for days."""
    pipeline = RequestPipeline(PeerId("holder"), PickerPolicy())

    def asked(now: float) -> int:
        while pipeline.blocks_allowed(BLOCK, 1024):
            pipeline.open_request((UpdateId(b"u"), 0), 0, 1, 1024, now)
        return len(pipeline.open)

    normal = asked(0.0)
    while len(pipeline.open) > 1:
        pipeline.close_request(pipeline.open[max(pipeline.open)])
    assert pipeline.shrink_window()
    assert asked(0.0) == 1 < normal
    for step in range(60):
        pipeline.close_request(pipeline.match_piece(min(pipeline.open), 1024, step / 10 + 0.1))
        asked(step / 10 + 0.1)
    assert asked(7.0) == normal


def test_a_late_ping_does_not_limit_a_distant_holder_to_one_block_at_a_time() -> None:
    assert utilisation(50e6 / 8, 0.16, seconds=10, ping_delay=0.2) > 0.8

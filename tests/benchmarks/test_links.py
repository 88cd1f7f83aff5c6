"""The best possible time on shaped links, and results from the peers' answers."""

import numpy as np
import pytest

from benchmarks.harness.central_server import StarTask
from benchmarks.harness.link_namespaces import LinkRates, NetworkNamespace
from benchmarks.harness.links_bound import Goodput, average_bound, bound
from benchmarks.harness.progressive_rounds import ProgressiveRounds
from benchmarks.speed.links import LinkSampler, SwarmTrial

FULL = {place: {0, 1, 2} - {place} for place in range(3)}
RING = {0: {1, 3}, 1: {0, 2}, 2: {1, 3}, 3: {2, 0}}


def test_all_equal_links_limit_the_time() -> None:
    best = bound(10.0, [Goodput(1.0, 1.0)] * 3, FULL)
    assert best.seconds == 20.0  # each peer sends two updates and receives two


def test_a_slow_uplink_carries_its_own_update_once() -> None:
    best = bound(10.0, [Goodput(0.1, 100.0), Goodput(100.0, 100.0), Goodput(100.0, 100.0)], FULL)
    assert (best.seconds, best.peers, best.up) == (100.0, (0,), True)


def test_a_slow_downlink_carries_all_others() -> None:
    best = bound(10.0, [Goodput(100.0, 100.0), Goodput(100.0, 0.1), Goodput(100.0, 100.0)], FULL)
    assert (best.seconds, best.peers, best.up) == (200.0, (1,), False)


def test_too_little_total_upload_limits_the_time() -> None:
    links = [Goodput(1.0, 100.0), Goodput(1.0, 100.0), Goodput(0.5, 100.0)]
    best = bound(10.0, links, FULL)
    assert (best.seconds, best.peers) == (60.0 / 2.5, (0, 1, 2))


def test_few_connections_between_two_parts_limit_the_time() -> None:
    """In a ring of four, peer 2 can only be reached through 1 and 3."""
    links = [Goodput(100.0, 100.0), Goodput(0.5, 100.0), Goodput(100.0, 100.0), Goodput(0.5, 100.0)]
    assert bound(10.0, links, RING).seconds == pytest.approx(30.0)
    full = {place: {0, 1, 2, 3} - {place} for place in range(4)}
    assert bound(10.0, links, full).seconds == pytest.approx(20.0)


def test_a_disconnected_overlay_is_an_error() -> None:
    with pytest.raises(ValueError, match="not connected"):
        bound(1.0, [Goodput(1.0, 1.0)] * 3, {0: {1}, 1: {0}, 2: set()})


def test_each_update_leaves_its_owner_and_each_average_arrives_once() -> None:
    fast = Goodput(100.0, 100.0)
    slow_up = average_bound(10.0, [fast, Goodput(0.5, 100.0), fast])
    assert (slow_up.seconds, slow_up.peers, slow_up.up) == (20.0, (1,), True)
    slow_down = average_bound(10.0, [fast, fast, Goodput(100.0, 0.1)])
    assert (slow_down.seconds, slow_down.peers, slow_down.up) == (100.0, (2,), False)


def test_equal_links_need_as_long_for_an_average_as_an_all_reduce() -> None:
    best = average_bound(10.0, [Goodput(1.0, 2.0)] * 5)
    assert (best.seconds, best.peers, best.up) == (2 * 4 / 5 * 10.0, (0, 1, 2, 3, 4), True)


def test_a_round_of_averages_ends_with_the_last_peer() -> None:
    trial = SwarmTrial([], [Goodput(10.0, 10.0)] * 2, 0, 100, 50.0, {"type": "full"}, mode="reduce")
    same = {**row(0.0, {}, 150), "closed_by": "complete", "hash": "a"}
    rows = [{**same, "seconds": each} for each in (12.0, 15.0)]
    found = trial.average_figures(rows)
    assert (found.seconds, found.bound_seconds, found.ratio) == (15.0, 10.0, 1.5)
    assert (found.sent, found.received) == (0.1, 1.5)
    assert found.complete
    assert found.models_equal
    assert not trial.average_figures([*rows, {**rows[0], "hash": "b"}]).models_equal


def row(seconds: float, owners: dict[str, float], downloaded: int) -> dict[str, object]:
    return {
        "exchange_seconds": seconds,
        "owners": owners,
        "payload": downloaded,
        "duplicate": 0,
        "downloaded": downloaded,
        "control_down": 0,
        "uploaded": 0,
        "control": 10,
    }


def test_the_slowest_device_is_not_waited_for() -> None:
    places = [NetworkNamespace(str(number), "", LinkRates()) for number in range(3)]
    goodputs = [Goodput(10.0, 10.0), Goodput(10.0, 10.0), Goodput(0.1, 0.2)]
    trial = SwarmTrial(places, goodputs, 1, 100, 50.0, {"type": "full"})
    rows = [
        row(12.0, {"a": 1.0, "b": 1.0, "c": 0.1}, 100),
        row(20.0, {"a": 0.5, "b": 1.0, "c": 0.0}, 50),
        row(50.0, {"c": 1.0}, 9),
    ]
    watch = LinkSampler([])
    watch.samples = [[(0.0, 0, 0), (1.0, 10, 10), (2.0, 20, 20)]] * 3
    figures = trial.figures(rows, "abc", FULL, watch, began=0.0)
    assert figures.bound_seconds == 10.0
    assert (figures.seconds, figures.ratio) == (20.0, 2.0)
    assert figures.completeness == [1.0, 0.75]
    assert figures.crippled == [pytest.approx(9 / (0.2 * 50.0))]
    assert figures.bottleneck_idle == 0.0


def test_a_link_below_half_of_its_mean_rate_is_idle() -> None:
    watch = LinkSampler([])
    watch.samples = [[(0.0, 0, 0), (1.0, 0, 100), (2.0, 0, 110), (3.0, 0, 210), (9.0, 0, 210)]]
    assert watch.idle([0], False, until=5.0) == pytest.approx(1 / 3)


def test_progressive_rounds_take_their_median_and_notice_an_update_that_lacks() -> None:
    def rows(seconds: float, share: float = 1.0) -> list[dict[str, object]]:
        owners, depths = {"a": 1.0, "b": share}, {"a": 0.09, "b": seconds / 1000}
        return [{"seconds": seconds, "owners": owners, "depths": depths, "hash": "h"}] * 2

    found = ProgressiveRounds.of("ab", [rows(9.0), rows(4.0), rows(5.0)])

    assert (found.seconds, found.depths) == (4.5, [0.09, 0.005])  # without the first round
    assert found.complete
    assert not ProgressiveRounds.of("ab", [rows(4.0), rows(4.0, 0.5)]).complete


def test_a_server_with_int8_sends_a_quarter_of_nearly_the_same_values() -> None:
    task = StarTask("fedavg_int8", 1, 2, 400_000)
    values = task.make_update()

    sent = task.encode(values)

    assert len(sent) == task.sent_bytes < 0.26 * task.size
    assert np.abs(np.frombuffer(task.decode(sent), np.float32) - values).max() < 0.03

"""The simulated cubic, beside RFC 9438 and the kernel's TCP."""

import math
from statistics import mean

import pytest

from testnet.plans.plan import LinkShape
from testnet.virtual.central_rounds import Client, play_rounds
from testnet.virtual.congestion import CubicWindow
from testnet.virtual.messages import Data
from tests.testnet.virtual.test_simulated_links import Fleet

PACKET = 1448
ROUND_TRIP = 0.1


def after_a_loss(packets):
    window = CubicWindow()
    window.size = packets * PACKET
    window.note_loss(0.0, -ROUND_TRIP)
    return window


def acknowledge(window, seconds):
    """Acknowledge a whole window in each round trip, in ten parts."""
    for step in range(1, round(10 * seconds / ROUND_TRIP) + 1):
        now = step * ROUND_TRIP / 10
        window.grow(now, now, window.size / 10, ROUND_TRIP)


def cubic_fleet(*links, seed=0):
    fleet = Fleet(*links, seed=seed)
    for host in fleet.hosts:
        host.congestion = "cubic"
    return fleet


def test_the_losses_of_one_round_trip_cost_three_tenths_of_the_window():
    window = after_a_loss(1000)
    window.note_loss(0.05, -0.05)
    window.grow(0.06, -0.04, 100 * PACKET, ROUND_TRIP)
    assert window.size == pytest.approx(700 * PACKET)


@pytest.mark.parametrize(("share_of_k", "packets"), [(0.5, 962), (1, 1000), (2, 1300)])
def test_the_window_returns_along_the_cubic_curve(share_of_k, packets):
    window = after_a_loss(1000)
    acknowledge(window, share_of_k * (300 / 0.4) ** (1 / 3))
    assert window.size == pytest.approx(packets * PACKET, rel=0.01)


@pytest.mark.parametrize(("pause", "packets"), [(0.2, 700), (0.7, 175), (3600, 10)])
def test_a_pause_halves_the_window_for_each_time_out(pause, packets):
    window = after_a_loss(1000)
    window.resume(pause, ROUND_TRIP)
    assert window.size == pytest.approx(packets * PACKET)


@pytest.mark.parametrize(
    ("link", "size", "training", "on_linux"),
    [
        (LinkShape(5e6, 20e6, delay=0.1, loss=0.02), 1_000_000, 1, 33.9),
        (LinkShape(50e6, 100e6, delay=0.1), 300_000, 5, 1.85),
    ],
)
def test_a_servers_round_takes_about_as_long_as_on_linux(link, size, training, on_linux):
    clients = [Client(link, [training] * 7)]
    first, *_, last = play_rounds(
        LinkShape(), clients, size, 1, sends_start=False, congestion="cubic"
    )
    assert on_linux / 1.5 < (last[0] - first[0]) / 6 - training < on_linux * 1.5


def test_each_connection_has_its_own_window():
    link = LinkShape(1e9, 1e9, delay=0.025, loss=0.005)

    def seconds(connections, seed):
        fleet = cubic_fleet(link, link, seed=seed)
        for number in range(0, 2 * connections, 2):
            fleet.dial(0, 1, connection=number)
            fleet.send(0, Data(20.0, number, bytes(8_000_000 // connections)))
        fleet.run()
        return max(each.at for each in fleet.of(1, Data)) - 20.0

    one, eight = (mean(seconds(count, seed) for seed in range(3)) for count in (1, 8))
    mathis = 8_000_000 / (1.22 * PACKET / ROUND_TRIP / math.sqrt(0.01))
    assert one == pytest.approx(mathis, rel=0.3)
    assert 5 < one / eight < 9


@pytest.mark.parametrize("loss", [0.0, 0.4])
def test_everything_arrives_over_a_slow_link_whatever_is_lost(loss):
    clients = [Client(LinkShape(1e6, 1e6, delay=0.01, loss=loss), [0])]
    [[end]] = play_rounds(LinkShape(), clients, 500_000, 1, sends_start=False, congestion="cubic")
    assert end > 60 if loss else end == pytest.approx(8.4, rel=0.03)

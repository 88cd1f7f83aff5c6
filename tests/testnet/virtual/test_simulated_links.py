"""TCP between the hosts of a virtual fleet, without any process."""

import errno
import math

import pytest

from testnet.plans.plan import LinkShape
from testnet.virtual.links import FIRST_WINDOW, HEADERS, PAYLOAD, Agenda, Host
from testnet.virtual.messages import Accepted, Close, Connect, Data, Failed, Listen, Opened
from testnet.virtual.network import Network

FAST = LinkShape(delay=0.005)
EFFICIENCY = PAYLOAD / (PAYLOAD + HEADERS)


class Fleet:
    """Hosts that listen on port 1, with all that each has received."""

    def __init__(self, *links, seed=0):
        self.network = Network(seed, Agenda())
        self.posted = [[] for _ in links]
        self.hosts = [
            Host(f"n{n}", f"198.18.0.{n}", self.posted[n].append) for n in range(len(links))
        ]
        for host, link in zip(self.hosts, links, strict=True):
            host.shape(link)
            self.network.add(host)
            self.network.handle(0.0, host, Listen(0.0, 1, True))

    def send(self, host, message):
        self.network.agenda.call_at(message.at, self.network.handle, self.hosts[host], message)

    def dial(self, source, target, connection=0, port=1):
        self.send(source, Connect(0.0, connection, 5000, (f"198.18.0.{target}", port)))

    def run(self, until=math.inf):
        while self.network.agenda.next_time < until:
            self.network.agenda.call_next()

    def of(self, host, kind):
        return [message for message in self.posted[host] if isinstance(message, kind)]

    def seconds_for(self, size):
        """Return how long bytes take from the middle of the network to host 1."""
        self.dial(0, 1)
        self.send(0, Data(200.0, 0, bytes(size)))
        self.run()
        assert sum(len(each.data) for each in self.of(1, Data)) == size
        return self.of(1, Data)[-1].at - 200.0


@pytest.mark.parametrize("links", [(LinkShape(up=8e6), FAST), (FAST, LinkShape(down=8e6))])
def test_the_slower_link_decides_the_rate(links):
    assert Fleet(*links).seconds_for(5_000_000) == pytest.approx(5 / EFFICIENCY, rel=0.02)


def test_connections_share_an_uplink_fairly():
    fleet = Fleet(LinkShape(up=8e6), FAST, FAST)
    for target in (1, 2):
        fleet.dial(0, target, connection=2 * target)
        fleet.send(0, Data(1.0, 2 * target, bytes(1_000_000)))
    fleet.run()
    ends = [fleet.of(target, Data)[-1].at - 1.0 for target in (1, 2)]
    assert ends == pytest.approx([2 / EFFICIENCY] * 2, rel=0.04)


@pytest.mark.parametrize(("windows", "round_trips"), [(1, 0), (3, 1), (7, 2), (15, 3)])
def test_slow_start_doubles_the_window_in_each_round_trip(windows, round_trips):
    far = LinkShape(delay=0.25)
    seconds = Fleet(far, far).seconds_for(windows * FIRST_WINDOW)
    assert seconds == pytest.approx(round_trips + far.delay, abs=0.01)


def test_loss_costs_its_share_of_the_rate_and_keeps_the_order():
    fleet = Fleet(LinkShape(up=8e6, loss=0.1), FAST)
    assert fleet.seconds_for(5_000_000) == pytest.approx(5 / EFFICIENCY / 0.9, rel=0.05)
    times = [each.at for each in fleet.of(1, Data)]
    assert times == sorted(times)


def test_the_seed_decides_which_packets_are_lost():
    lossy = LinkShape(up=8e6, loss=0.1)
    seconds = [Fleet(lossy, FAST, seed=seed).seconds_for(200_000) for seed in (1, 1, 2)]
    assert seconds[0] == seconds[1] != seconds[2]


def test_the_handshake_takes_a_round_trip_and_the_listener_half_a_one_more():
    fleet = Fleet(LinkShape(delay=0.1), LinkShape(delay=0.3))
    fleet.dial(0, 1)
    fleet.run()
    assert fleet.of(0, Opened)[0].at + 0.1 == pytest.approx(0.8)
    assert fleet.of(1, Accepted)[0].at + 0.1 == pytest.approx(1.2)


@pytest.mark.parametrize(
    ("target", "port", "firewall", "error"),
    [
        (1, 2, 0, errno.ECONNREFUSED),
        (1, 1, errno.ECONNREFUSED, errno.ECONNREFUSED),
        (1, 1, errno.ETIMEDOUT, errno.ETIMEDOUT),
        (9, 1, 0, errno.EHOSTUNREACH),
    ],
)
def test_a_dial_fails_as_on_a_real_network(target, port, firewall, error):
    fleet = Fleet(FAST, FAST)
    fleet.hosts[1].inbound = firewall
    fleet.dial(0, target, port=port)
    fleet.run()
    assert [each.error for each in fleet.of(0, Failed)] == [error]
    assert not fleet.posted[1]


@pytest.mark.parametrize(("seconds", "survives"), [(20, True), (100, False)])
def test_a_connection_survives_only_a_short_partition(seconds, survives):
    fleet = Fleet(FAST, FAST)
    fleet.dial(0, 1)
    agenda = fleet.network.agenda
    agenda.call_at(1.0, fleet.network.set_blocked, fleet.hosts[0], ["n1"])
    agenda.call_at(1.0 + seconds, fleet.network.set_blocked, fleet.hosts[0], [])
    fleet.send(0, Data(2.0, 0, b"late"))
    fleet.run()
    assert [each.at > seconds for each in fleet.of(1, Data)] == [True] * survives
    for host in (0, 1):
        assert [each.error for each in fleet.of(host, Failed)] == [errno.ETIMEDOUT] * (not survives)


def test_a_connection_that_both_ends_have_closed_frees_the_link():
    fleet = Fleet(LinkShape(up=8e3, down=8e3), FAST)
    fleet.dial(0, 1)
    for host in (0, 1):
        fleet.send(host, Data(1.0, host, bytes(50_000)))
        fleet.send(host, Close(2.0, host))
    fleet.run()
    assert fleet.hosts[0].up.free_at < 5
    assert fleet.hosts[0].down.free_at < 5


def test_a_closed_end_delivers_its_data_and_then_resets_the_other():
    fleet = Fleet(LinkShape(up=1e6), FAST)
    fleet.dial(0, 1)
    fleet.send(0, Data(1.0, 0, bytes(50_000)))
    fleet.send(0, Close(1.0, 0))
    fleet.send(1, Data(5.0, 1, b"too late"))
    fleet.run()
    *parts, end = fleet.of(1, Data)
    assert (sum(len(each.data) for each in parts), end.data) == (50_000, b"")
    assert [each.error for each in fleet.of(1, Failed)] == [errno.ECONNRESET]
    assert not fleet.of(0, Data)

"""The commands for tc and ip: rates, netem (which not every kernel has) and partitions."""

import pytest

from testnet.network import partitions, veth
from testnet.plans.plan import LinkShape


def test_a_rate_can_be_set_and_changed() -> None:
    assert veth.rate_commands("eth0", 8e6, had=False) == [
        "qdisc add dev eth0 root handle 1: htb default 10",
        "class replace dev eth0 parent 1: classid 1:10 htb "
        "rate 8000000 ceil 8000000 burst 1600 cburst 1600 quantum 1514",
        "qdisc replace dev eth0 parent 1:10 handle 10: bfifo limit 250000",
    ]
    assert (
        veth.rate_commands("eth0", 8e6, had=True) == veth.rate_commands("eth0", 8e6, had=False)[1:]
    )
    assert veth.rate_commands("eth0", None, had=True) == ["qdisc del dev eth0 root"]
    assert veth.rate_commands("eth0", None, had=False) == []


@pytest.mark.parametrize(
    ("rate", "burst", "queue"),
    [
        (128e3, 1_600, 32 << 10),  # a packet; two seconds of data, enough for TCP's first packets
        (100e6, 12_500, 3_125_000),
        (1e9, 125_000, 31_250_000),
    ],
)
def test_bursts_and_queues_grow_with_the_rate(rate: float, burst: int, queue: int) -> None:
    _, limit, waits = veth.rate_commands("eth0", rate, had=False)
    assert f" burst {burst} cburst {burst} " in limit
    assert waits.endswith(f"limit {queue}")


def test_an_existing_rate_is_recognised() -> None:
    assert veth.has_bucket(
        "qdisc htb 1: root refcnt 3 r2q 10 default 0x10\nqdisc bfifo 10: parent 1:10"
    )
    assert not veth.has_bucket("qdisc noqueue 0: root refcnt 2\n")


def test_netem_delays_both_ways_and_loses_only_at_the_switch() -> None:
    link = LinkShape(up=5e6, down=20e6, delay=0.1, loss=0.02)
    fresh = veth.new_link_commands("eth0", "w-1", link, "netem")
    assert fresh.inside == veth.rate_commands("eth0", 5e6, had=False)
    assert fresh.made == ["link add iw-1 type ifb", "link set iw-1 up"]
    netem = f"root handle 20: netem limit {1 << 24} delay 100000us loss random 2.000000%"
    assert fresh.outside == [
        f"qdisc replace dev w-1 {netem}",
        "qdisc add dev w-1 parent 20:1 handle 1: htb default 10",
        *veth.rate_commands("w-1", 20e6, had=True),
        *veth.redirect_ingress("w-1", "iw-1"),
        f"qdisc replace dev iw-1 {netem}",
    ]


def test_without_netem_only_rates_are_shaped() -> None:
    link = LinkShape(up=5e6, delay=0.1, loss=0.02)
    assert veth.new_link_commands("eth0", "w-1", link, "rates") == veth.new_link_commands(
        "eth0", "w-1", link, "queue"
    )
    assert veth.new_link_commands("eth0", "w-1", link, "rates").outside == []
    assert veth.new_link_commands("eth0", "w-1", link, "none") == veth.ShapingCommands([], [], [])


def test_partitions_are_read_from_the_routes() -> None:
    assert partitions.parse_blackholes("blackhole 198.18.0.3 \nblackhole 198.18.0.4\n") == {
        "198.18.0.3",
        "198.18.0.4",
    }
    assert partitions.parse_blackholes("") == set()

"""The decisions of the delay queue. Tests with namespaces pass real packets through it."""

import random
import socket
import struct
from pathlib import Path

import pytest

from testnet.network import queue


def addresses(source: str, destination: str) -> bytes:
    return socket.inet_aton(source) + socket.inet_aton(destination)


def test_delays_and_losses_of_both_ends_combine() -> None:
    table = {"198.18.0.1": (0.1, 0.5), "198.18.0.2": (0.02, 0.5)}
    delays = queue.DelayTable(table, random.Random(1))
    found = [delays.draw_delay(addresses("198.18.0.1", "198.18.0.2")) for _ in range(4000)]
    assert {delay for delay in found if delay is not None} == {0.12000000000000001}
    assert abs(found.count(None) / 4000 - 0.75) < 0.03
    one_side = [delays.draw_delay(addresses("198.18.0.9", "198.18.0.2")) for _ in range(4000)]
    assert abs(one_side.count(None) / 4000 - 0.5) < 0.03


def test_packets_of_unknown_addresses_pass_at_once() -> None:
    delays = queue.DelayTable({"198.18.0.1": (0.1, 1.0)}, random.Random(1))
    assert delays.draw_delay(addresses("198.18.0.8", "198.18.0.9")) == 0.0
    assert delays.draw_delay(addresses("198.18.0.1", "198.18.0.9")) is None


def test_the_cache_of_pairs_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue, "KNOWN_PAIRS", 10)
    delays = queue.DelayTable({"198.18.0.1": (0.1, 0.0)}, random.Random(1))
    for last in range(256):
        assert delays.draw_delay(addresses("198.18.0.1", f"198.18.1.{last}")) == 0.1
        assert len(delays._pairs) <= 10


@pytest.mark.parametrize(
    "table",
    [{"198.18.0.1": (-1, 0)}, {"198.18.0.1": (0, 2)}, {"x": (0, 0)}, {"198.18.0.1": (0, 0, 0)}],
)
def test_a_wrong_table_is_an_error(table: dict[str, tuple[float, float]]) -> None:
    with pytest.raises(ValueError):  # noqa: PT011  the message is the daemon's log
        queue.DelayTable(table, random.Random(1))


def test_held_packets_leave_by_time_and_then_by_arrival() -> None:
    held = queue.HeldPackets()
    assert held.seconds(5.0) is None
    for due, number in ((3.0, 1), (2.0, 2), (3.0, 3), (9.0, 4)):
        held.add(due, number)
    assert held.seconds(1.5) == 0.5
    assert held.seconds(2.5) == 0.0
    assert held.pop_due(1.0) == []
    assert held.pop_due(3.0) == [2, 1, 3]
    assert held.pop_due(10.0) == [4]


def test_a_packet_is_read_from_the_kernels_message() -> None:
    head = queue._attribute(queue.NFQA_PACKET_HDR, struct.pack(">IHB", 77, 0x0800, 2))
    other = queue._attribute(5, b"abc")
    ip = bytes(12) + addresses("198.18.0.1", "198.18.0.2")
    payload = queue._attribute(queue.NFQA_PAYLOAD, ip)
    message = queue._message(queue.PACKET, 7, 0, head + other + payload)
    assert queue.packet_of(memoryview(message)) == (77, addresses("198.18.0.1", "198.18.0.2"))
    short = queue._message(queue.PACKET, 7, 0, head + queue._attribute(queue.NFQA_PAYLOAD, ip[:19]))
    assert queue.packet_of(memoryview(short)) == (77, bytes(8))
    for cut in range(len(message)):
        queue.packet_of(memoryview(message)[:cut])
    assert queue.packet_of(memoryview(queue._message(queue.CONFIG, 7, 0, head))) is None
    assert queue.packet_of(memoryview(queue._message(queue.PACKET, 7, 0, bytes(8)))) is None


def test_a_table_can_be_written_and_read(tmp_path: Path) -> None:
    path = tmp_path / "delays.json"
    queue.write(path, {"198.18.0.1": (0.25, 0.0)})
    delays = queue.read(path, random.Random(1))
    assert delays.draw_delay(addresses("198.18.0.1", "198.18.0.2")) == 0.25
    assert list(tmp_path.iterdir()) == [path]


def test_dropped_packets_are_counted() -> None:
    counters = "    6  1  0 2  20  9  9  5  1\n    7  23573     0 2    20     3     4   137578  1\n"
    assert queue.dropped(counters, 7) == 7
    assert queue.dropped(counters, 8) == 0
    assert queue.dropped("", 7) == 0

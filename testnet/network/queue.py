"""Delays and loses packets in user space: ``python -m testnet.network.queue``.

For kernels without netem. The kernel passes each packet on the switch to this process (NFQUEUE) and
keeps it until the process decides. If the process dies, no packets pass, so the fleet stops instead
of becoming too fast. Needs no other package, so any Python can run it.
"""

import argparse
import contextlib
import errno
import fcntl
import heapq
import json
import os
import random
import select
import signal
import socket
import struct
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

READY = "ready"
"""Printed as soon as packets are held."""

HELD_PACKETS = 1 << 16  # that the kernel keeps; it drops further ones, as any full queue does
RECEIVE_BUFFER = 32 << 20  # bytes, for headers of packets that this process has not read yet
AT_ONCE = 128  # packets to read before checking which ones are due
KNOWN_PAIRS = 1 << 16
COUNTERS = Path("/proc/self/net/netfilter/nfnetlink_queue")
LOOK_SECONDS = 5.0  # between two readings of the kernel's counters of dropped packets
NICE = -10  # high priority, if the system allows it: late packets distort the delay

NETLINK_NETFILTER = 12
SOL_NETLINK, NETLINK_NO_ENOBUFS = 270, 5
NFNL_SUBSYS_QUEUE = 3 << 8
PACKET, VERDICT, CONFIG = (NFNL_SUBSYS_QUEUE | kind for kind in range(3))
NLM_F_REQUEST, NLM_F_ACK, NLMSG_ERROR = 1, 4, 2
NFQA_PACKET_HDR, NFQA_VERDICT_HDR, NFQA_PAYLOAD = 1, 2, 10
CFG_CMD, CFG_PARAMS, CFG_QUEUE_MAXLEN, CFG_MASK, CFG_FLAGS = 1, 2, 3, 4, 5
CMD_BIND, COPY_PACKET, FLAG_GSO = 1, 2, 4
DROP, ACCEPT = 0, 1

HEAD = struct.Struct("=IHHIIBBH")  # nlmsghdr and nfgenmsg
ATTRIBUTE = struct.Struct("=HH")
IP_HEAD = 20  # bytes of each packet that the kernel passes on
ADDRESSES = slice(12, 20)  # source and destination in them


class DelayTable:
    """The delay and loss of each address.

    Raises ValueError for an invalid table.
    """

    def __init__(self, table: Mapping[str, Sequence[float]], rng: random.Random) -> None:
        self._rng = rng
        self._pairs: dict[bytes, tuple[float, float]] = {}
        self._table: dict[bytes, tuple[float, float]] = {}
        for address, (delay, loss) in table.items():
            if not (delay >= 0 and 0 <= loss <= 1):
                raise ValueError(f"{address}: {delay} s, {loss}")
            try:
                self._table[socket.inet_aton(address)] = delay, loss
            except OSError as error:
                raise ValueError(f"{address} is no address") from error

    def draw_delay(self, addresses: bytes) -> float | None:
        """Return for how many seconds to hold a packet between two addresses; None to drop it."""
        pair = self._pairs.get(addresses)
        if pair is None:
            pair = self._combined(addresses)
        delay, loss = pair
        return None if loss and self._rng.random() < loss else delay

    def _combined(self, addresses: bytes) -> tuple[float, float]:
        delays, losses = zip(
            *(self._table.get(half, (0.0, 0.0)) for half in (addresses[:4], addresses[4:])),
            strict=True,
        )
        if len(self._pairs) >= KNOWN_PAIRS:  # keeps memory bounded for any number of addresses
            self._pairs.clear()
        pair = sum(delays), 1 - (1 - losses[0]) * (1 - losses[1])
        self._pairs[addresses] = pair
        return pair


class HeldPackets:
    """The numbers of the held packets, by the time when they are due.

    Equal times keep the order.
    """

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, int]] = []
        self._count = 0

    def add(self, due: float, number: int) -> None:
        self._count += 1
        heapq.heappush(self._heap, (due, self._count, number))

    def pop_due(self, now: float) -> list[int]:
        """Remove and return the packets that are due."""
        found = []
        while self._heap and self._heap[0][0] <= now:
            found.append(heapq.heappop(self._heap)[2])
        return found

    def seconds(self, now: float) -> float | None:
        """Return the seconds until the next packet is due; None if there is none."""
        return max(0.0, self._heap[0][0] - now) if self._heap else None


class KernelQueue:
    """The kernel's side of one queue.

    Raises:
        OSError: the kernel has no such queues, the number is in use, or this process may not.
    """

    def __init__(self, number: int) -> None:
        self.number = number
        self.socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
        self.socket.bind((0, 0))
        self.socket.setsockopt(SOL_NETLINK, NETLINK_NO_ENOBUFS, 1)
        self._enlarge()
        self._configure(_attribute(CFG_CMD, struct.pack(">BBH", CMD_BIND, 0, socket.AF_INET)))
        self._configure(
            _attribute(CFG_PARAMS, struct.pack(">IB", IP_HEAD, COPY_PACKET))
            + _attribute(CFG_QUEUE_MAXLEN, struct.pack(">I", HELD_PACKETS))
            + _attribute(CFG_FLAGS, struct.pack(">I", FLAG_GSO))
            + _attribute(CFG_MASK, struct.pack(">I", FLAG_GSO))
        )
        self.socket.setblocking(False)
        self._buffer = bytearray(1 << 16)

    def packet(self) -> tuple[int, bytes] | None:
        """Return the number and the addresses of the next packet; None if there is none."""
        try:
            size = self.socket.recv_into(self._buffer)
        except BlockingIOError:
            return None
        except OSError as error:
            if error.errno == errno.ENOBUFS:
                return None
            raise
        return packet_of(memoryview(self._buffer)[:size])

    def decide(self, numbers: Sequence[int], verdict: int) -> None:
        """Let packets pass, or drop them."""
        for start in range(0, len(numbers), AT_ONCE):
            message = b"".join(
                _message(
                    VERDICT,
                    self.number,
                    NLM_F_REQUEST,
                    _attribute(NFQA_VERDICT_HDR, struct.pack(">II", verdict, number)),
                )
                for number in numbers[start : start + AT_ONCE]
            )
            self.socket.sendto(message, (0, 0))

    def _enlarge(self) -> None:
        force = 33  # SO_RCVBUFFORCE, which Python does not define
        try:
            self.socket.setsockopt(socket.SOL_SOCKET, force, RECEIVE_BUFFER)
        except PermissionError:  # in a user namespace
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER)

    def _configure(self, attributes: bytes) -> None:
        message = _message(CONFIG, self.number, NLM_F_REQUEST | NLM_F_ACK, attributes)
        self.socket.sendto(message, (0, 0))
        while True:
            answer = self.socket.recv(1 << 16)
            if struct.unpack_from("=H", answer, 4)[0] == NLMSG_ERROR:
                code = -struct.unpack_from("=i", answer, 16)[0]
                if code:
                    raise OSError(code, os.strerror(code))
                return


def packet_of(message: memoryview) -> tuple[int, bytes] | None:
    """Return the number and the two addresses of the packet in a message from the kernel.

    The addresses are zeros for a packet without an IP header. Return None if the message contains
    no packet.
    """
    if len(message) < HEAD.size or struct.unpack_from("=H", message, 4)[0] != PACKET:
        return None
    at, number, addresses = HEAD.size, None, bytes(8)
    while at + 4 <= len(message):
        size, kind = ATTRIBUTE.unpack_from(message, at)
        if size < 4 or at + size > len(message):
            break
        if kind == NFQA_PACKET_HDR and size >= 8:
            number = struct.unpack_from(">I", message, at + 4)[0]
        elif kind == NFQA_PAYLOAD and size >= 4 + IP_HEAD:
            addresses = bytes(message[at + 4 : at + 4 + IP_HEAD][ADDRESSES])
        at += size + 3 & ~3
    return None if number is None else (number, addresses)


def dropped(counters: str, number: int) -> int:
    """Return how many packets of a queue the kernel has dropped because it was full."""
    for line in counters.splitlines():
        fields = [int(field) for field in line.split()]
        if fields and fields[0] == number:
            return fields[5] + fields[6]  # dropped by the queue, and by its socket
    return 0


def write(path: Path, table: Mapping[str, tuple[float, float]]) -> None:
    """Write the table of delays (address to seconds and loss) while a queue may be reading it."""
    new = path.with_name(f"{path.name}.new")
    new.write_text(json.dumps(table))
    new.replace(path)


@contextlib.contextmanager
def edit_table(path: Path) -> Iterator[dict[str, tuple[float, float]]]:
    """Lock a table and return it, empty if there is none. It is written back after the block."""
    with path.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        table = json.loads(path.read_text()) if path.exists() else {}
        yield table
        write(path, table)


def read(path: Path, rng: random.Random) -> DelayTable:
    """Read a table of delays.

    Raises:
        OSError, ValueError: it cannot be read, or is invalid.
    """
    return DelayTable(json.loads(path.read_text()), rng)


def run_queue(
    kernel: KernelQueue, path: Path, delays: DelayTable, rng: random.Random, woken: int
) -> None:
    """Hold packets without end.

    After SIGHUP, which makes ``woken`` readable, read the table again.
    """
    held = HeldPackets()
    reported, checked_at = 0, time.monotonic()
    while True:
        now = time.monotonic()
        if now > checked_at + LOOK_SECONDS:
            checked_at, reported = now, _print_dropped(kernel.number, reported)
        if numbers := held.pop_due(now):
            kernel.decide(numbers, ACCEPT)
        wanted = [kernel.socket.fileno(), woken]
        readable, _, _ = select.select(wanted, [], [], held.seconds(now))
        if woken in readable:
            os.read(woken, 4096)
            try:
                delays = read(path, rng)
            except (OSError, ValueError, TypeError) as error:
                print(f"{path} was not read again: {error}", file=sys.stderr, flush=True)
        _read_packets(kernel, held, delays)


def _print_dropped(number: int, reported: int) -> int:
    """Print how many packets were dropped, if there are new ones, and return the number."""
    try:
        lost = dropped(COUNTERS.read_text(), number)
    except OSError:  # a user namespace does not show them
        return reported
    if lost != reported:
        text = f"{lost} packets were dropped so far: this machine is too slow"
        print(text, file=sys.stderr, flush=True)
    return lost


def _read_packets(kernel: KernelQueue, held: HeldPackets, delays: DelayTable) -> None:
    at_once: list[int] = []
    lost: list[int] = []
    for _ in range(AT_ONCE):
        packet = kernel.packet()
        if packet is None:
            break
        number, addresses = packet
        delay = delays.draw_delay(addresses)
        if delay is None:
            lost.append(number)
        elif delay:
            held.add(time.monotonic() + delay, number)
        else:
            at_once.append(number)
    kernel.decide(at_once, ACCEPT)
    kernel.decide(lost, DROP)


def _message(kind: int, queue: int, flags: int, attributes: bytes) -> bytes:
    size = HEAD.size + len(attributes)
    return HEAD.pack(size, kind, flags, 0, 0, socket.AF_UNSPEC, 0, socket.htons(queue)) + attributes


def _attribute(kind: int, value: bytes) -> bytes:
    padding = bytes(-len(value) % 4)
    return ATTRIBUTE.pack(4 + len(value), kind) + value + padding


def main() -> int:
    """Hold the packets of one queue until killed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--queue", type=int, required=True)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("table", type=Path)
    arguments = parser.parse_args()
    rng = random.Random(arguments.seed)
    woken, wake = os.pipe()
    os.set_blocking(wake, False)
    signal.signal(signal.SIGHUP, lambda *_: None)
    signal.set_wakeup_fd(wake)
    delays = read(arguments.table, rng)
    kernel = KernelQueue(arguments.queue)
    try:
        os.nice(NICE)
    except PermissionError:
        pass  # works without it, unless the machine is very busy
    print(READY, flush=True)
    run_queue(kernel, arguments.table, delays, rng, woken)
    return 0


if __name__ == "__main__":
    sys.exit(main())

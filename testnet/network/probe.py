"""Measures a link from a node: ``python -m testnet.network.probe``. Needs no other package.

``serve`` answers at a node without limits. ``echo`` sends small datagrams, and measures how many
return and how long that takes. ``rates`` sends as much as possible in each direction, and reads the
device's counters, which are exact even on a busy machine. Both print a JSON object.
"""

import argparse
import json
import os
import select
import signal
import socket
import statistics
import struct
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

PORT = 7101
READY = "ready"
ECHO, FLOOD = b"E", b"D"
HEAD = struct.Struct("!cI")  # kind and number of a datagram
ECHO_SIZE = 32  # bytes, 74 on the wire
OVERHEAD = 14 + 20 + 8  # bytes that Ethernet, IP and UDP add
FLOOD_SIZES = 200, 1_400  # bytes: the smallest and largest datagram
FLOOD_PACE = 0.02  # seconds that a datagram may take on a slow link
HELLOS = 10
EXCESS = 1.3  # times a link's rate that is sent to fill it
LOOK_SECONDS = 0.05  # between two readings of a device's counters
QUIET_SECONDS = 120.0  # after which a silent client is considered gone
ANSWER_SECONDS = 60.0  # an answer may wait in a slow link's queue, or be lost and sent again


class ProbeSession:
    """The server's side of a connection."""

    def __init__(self, control: socket.socket) -> None:
        self._control = control
        self._data = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._data.bind((control.getsockname()[0], 0))
        self._client: Any = None
        self._seen: set[int] = set()

    def run(self) -> None:
        """Answer until the client closes the connection or is silent for too long."""
        lines = self._control.makefile("rwb")
        _send_line(lines, {"port": self._data.getsockname()[1]})
        ends = [self._data.fileno(), self._control.fileno()]
        while True:
            readable, _, _ = select.select(ends, [], [], QUIET_SECONDS)
            if not readable:
                return
            if ends[0] in readable:
                self._datagrams()
                continue
            line = lines.readline()
            if not line:
                return
            _send_line(lines, self._order(json.loads(line)))

    def _datagrams(self) -> None:
        while True:
            try:
                data, self._client = self._data.recvfrom(2048, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return
            kind, number = HEAD.unpack_from(data)
            if kind == ECHO:
                self._seen.add(number)
                self._data.sendto(data, self._client)

    def _order(self, order: dict[str, Any]) -> dict[str, Any]:
        if order["do"] == "count":
            return {"count": len(self._seen)}
        flood(self._data, self._client, order["rate"], order["seconds"])
        return {}


def serve(port: int) -> None:
    """Serve clients without end, each in a process of its own."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel removes ended children
    with socket.create_server(("", port)) as server:
        print(READY, flush=True)
        while True:
            control, _ = server.accept()
            if os.fork() == 0:
                server.close()
                try:
                    ProbeSession(control).run()
                finally:
                    os._exit(0)
            control.close()


def flood(data: socket.socket, to: Any, rate: float, seconds: float) -> None:
    """Send datagrams for some seconds, faster than a rate."""
    least, most = FLOOD_SIZES
    size = round(min(most, max(least, rate * FLOOD_PACE / 8 - OVERHEAD)))
    pause = (size + OVERHEAD) * 8 / (rate * EXCESS)
    padding = bytes(size - HEAD.size)
    begun = time.monotonic()
    number = 0
    while (now := time.monotonic()) < begun + seconds:
        due = min(int((now - begun) / pause) + 1, number + 64)
        while number < due:
            data.sendto(HEAD.pack(FLOOD, number % (1 << 32)) + padding, to)
            number += 1
        time.sleep(max(0.0, begun + number * pause - time.monotonic()))


class ProbeClient:
    """The node's side of a connection."""

    def __init__(self, address: str, port: int) -> None:
        control = socket.create_connection((address, port), ANSWER_SECONDS)
        self._lines = control.makefile("rwb")
        self.to = (address, json.loads(self._lines.readline())["port"])
        self.data = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.data.connect(self.to)

    def request(self, **order: Any) -> dict[str, Any]:
        """Make the server do something, and return its answer."""
        _send_line(self._lines, order)
        answer: dict[str, Any] = json.loads(self._lines.readline())
        return answer


def echo(client: ProbeClient, count: int, pause: float, patience: float) -> dict[str, Any]:
    """Send small datagrams, and wait until they have returned, at most ``patience`` seconds."""
    sent: list[float] = []
    trips: dict[int, float] = {}
    padding = bytes(ECHO_SIZE - HEAD.size)
    begun = time.monotonic()
    end = begun + count * pause + patience
    while len(trips) < count and (now := time.monotonic()) < end:
        while len(sent) < count and begun + len(sent) * pause <= now:
            sent.append(time.monotonic())
            client.data.send(HEAD.pack(ECHO, len(sent) - 1) + padding)
        due = begun + len(sent) * pause if len(sent) < count else end
        readable, _, _ = select.select([client.data], [], [], max(0.0, due - time.monotonic()))
        if readable:
            _, number = HEAD.unpack_from(client.data.recv(2048))
            trips.setdefault(number, time.monotonic() - sent[number])
    return {
        "sent": len(sent),
        "arrived": client.request(do="count")["count"],
        "returned": len(trips),
        "round_trip": statistics.median(trips.values()) if trips else None,
    }


def rates(
    client: ProbeClient, up: tuple[float, float] | None, down: tuple[float, float] | None
) -> dict[str, float | None]:
    """Measure the rate of a link in bit/s.

    Each way needs its planned rate, and seconds to measure.
    """
    found: dict[str, float | None] = {"up": None, "down": None}
    for _ in range(HELLOS):  # tells the server this address; some are lost
        client.data.send(HEAD.pack(ECHO, 0))
    if up:
        found["up"] = _best("up", up[1], lambda: flood(client.data, client.to, *up))
    if down:
        found["down"] = _best(
            "down", down[1], lambda: client.request(do="flood", rate=down[0], seconds=down[1])
        )
    return found


def best_rate(looks: Sequence[tuple[float, int]], window: float) -> float:
    """Return the highest rate in bit/s over any period as long as the window.

    Each entry of ``looks`` is a time and a counter of bytes. Other work on the machine can make a
    link slower for moments, but nothing makes it faster.
    """
    best = 0.0
    start = 0
    for now, count in looks:
        while start + 1 < len(looks) and looks[start + 1][0] <= now - window:
            start += 1
        seconds = now - looks[start][0]
        if seconds >= window:
            best = max(best, (count - looks[start][1]) * 8 / seconds)
    return best


def carried(table: str) -> tuple[int, int]:
    """Return the bytes sent and received by all devices except loopback, from /proc/net/dev."""
    up = down = 0
    for line in table.splitlines():
        device, colon, counters = line.partition(":")
        if colon and device.strip() != "lo":
            numbers = counters.split()
            up, down = up + int(numbers[8]), down + int(numbers[0])
    return up, down


def _best(way: str, seconds: float, send: Callable[[], object]) -> float:
    """Measure the rate while a child process sends, or makes the server send."""
    child = os.fork()
    if child == 0:
        try:
            send()
        finally:
            os._exit(0)
    looks: list[tuple[float, int]] = []
    while os.waitpid(child, os.WNOHANG)[0] == 0:
        counted = carried(Path("/proc/net/dev").read_text())
        looks.append((time.monotonic(), counted[0 if way == "up" else 1]))
        time.sleep(LOOK_SECONDS)
    settled = [look for look in looks if look[0] >= looks[0][0] + seconds / 4]  # without the burst
    return best_rate(settled, seconds / 2)


def _send_line(lines: Any, message: dict[str, Any]) -> None:
    lines.write(json.dumps(message).encode() + b"\n")
    lines.flush()


def main() -> int:
    """Run the command of the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("do", choices=["serve", "address", "echo", "rates"])
    parser.add_argument("--to", help="the server's address; for `address`, that of any node")
    parser.add_argument("--port", type=int, default=PORT)
    parser.add_argument("--count", type=int, default=100)
    parser.add_argument("--pause", type=float, default=0.01)
    parser.add_argument("--patience", type=float, default=3.0)
    for way in ("up", "down"):
        parser.add_argument(f"--{way}", type=float, nargs=2, metavar=("RATE", "SECONDS"))
    arguments = parser.parse_args()
    if arguments.do == "serve":
        serve(arguments.port)
    elif arguments.do == "address":
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as data:
            data.connect((arguments.to, arguments.port))
            print(data.getsockname()[0])
    elif arguments.do == "echo":
        client = ProbeClient(arguments.to, arguments.port)
        print(json.dumps(echo(client, arguments.count, arguments.pause, arguments.patience)))
    else:
        print(
            json.dumps(
                rates(ProbeClient(arguments.to, arguments.port), arguments.up, arguments.down)
            )
        )
    return 0


if __name__ == "__main__":
    sys.exit(main())

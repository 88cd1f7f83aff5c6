"""Measures the throughput of links with TCP, from inside the namespaces.

    python -m benchmarks.harness.links_meter ADDRESS

runs one end. For each line on standard input it receives (``take SECONDS``) or sends (``give HOST
PORT SECONDS``) a stream.
"""

import socket
import sys
import time
from collections.abc import Sequence

from benchmarks.harness.child_process import ChildProcess, ProcessGroup
from benchmarks.harness.link_namespaces import NetworkNamespace
from benchmarks.harness.links_bound import Goodput
from benchmarks.systems.child import print_json

SETTLE_SECONDS = 1.0  # at the start, when bursts and TCP's slow start distort the rate
PIECE = 64 << 10


def measure(
    namespaces: Sequence[NetworkNamespace], hub: NetworkNamespace, seconds: float
) -> list[Goodput]:
    """Measure the throughput of each link: all uplinks at the same time, then all downlinks.

    Args:
        hub: a namespace whose own link is not limited.
    """
    with ProcessGroup() as processes:

        def meter(namespace: NetworkNamespace) -> ChildProcess:
            label, address = f"meter of {namespace.name}", namespace.address
            return processes.start(
                label, "harness.links_meter", address, within=namespace.enter_command
            )

        far = [meter(namespace) for namespace in namespaces]
        near = [meter(hub) for _ in namespaces]
        up, down = _flows(far, near, seconds), _flows(near, far, seconds)
    return [Goodput(*both) for both in zip(up, down, strict=True)]


def _flows(
    givers: Sequence[ChildProcess], takers: Sequence[ChildProcess], seconds: float
) -> list[float]:
    for taker in takers:
        taker.send_line(f"take {seconds}")
    for giver, taker in zip(givers, takers, strict=True):
        host, port = taker.wait_for("address")["address"]
        giver.send_line(f"give {host} {port} {seconds}")
    return [float(taker.wait_for("rate")["rate"]) for taker in takers]


def take(address: str, seconds: float) -> None:
    """Accept one stream, and print its rate after it has settled."""
    with socket.create_server((address, 0)) as server:
        print_json(address=server.getsockname()[:2])
        stream, _ = server.accept()
    with stream:
        buffer = bytearray(PIECE)
        began = None
        count = 0
        now = stop = float("inf")
        while (got := stream.recv_into(buffer)) and (now := time.monotonic()) < stop:
            if began is None:
                began, stop = now + SETTLE_SECONDS, now + seconds
            elif now >= began:
                count += got
        stream.shutdown(socket.SHUT_RDWR)
    if began is None or now <= began:
        raise RuntimeError("the stream ended before its rate had settled")
    print_json(rate=count / (min(now, stop) - began))


def give(host: str, port: int, seconds: float) -> None:
    """Send until the other end closes the connection."""
    data = bytes(PIECE)
    with socket.create_connection((host, port)) as stream:
        stop = time.monotonic() + 2 * seconds
        try:
            while time.monotonic() < stop:
                stream.sendall(data)
        except OSError:
            pass  # the other end has received enough


def main(address: str) -> None:
    """Run the commands on standard input."""
    for line in sys.stdin:
        what, *rest = line.split()
        if what == "take":
            take(address, float(rest[0]))
        else:
            give(rest[0], int(rest[1]), float(rest[2]))


if __name__ == "__main__":
    main(sys.argv[1])

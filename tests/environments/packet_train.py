"""Measures a link's rate by the times at which a node's device carries a train of packets.

The testnet's probe must send for seconds without a pause, which User-Mode Linux cannot do. Here a
few system calls fill the link's queue, and the kernel notes the times by itself.
"""

import ctypes
import math
import select
import socket
import statistics
import struct
from concurrent.futures import ThreadPoolExecutor

CLONE_NEWNET = 0x40000000
SO_SNDBUFFORCE, SO_RCVBUFFORCE, SO_TIMESTAMPNS = 32, 33, 35
ALL_PROTOCOLS = 3
FRAME, FRAGMENT = 1514, 1480  # bytes of a full packet on the wire, and of a datagram in it
FRAGMENTS = 20  # of a datagram; the shortest queue holds that many
TRAIN_SECONDS = 0.2  # less than a queue holds
WINDOW_SECONDS = 0.002  # longer than a burst, and shorter than the host lets a process run
DISCARD = 9


def socket_in(namespace: str, *arguments: int) -> socket.socket:
    """Open a socket with large buffers in the network of a namespace's file."""

    def enter_and_open() -> socket.socket:
        with open(namespace) as file:
            assert ctypes.CDLL(None).setns(file.fileno(), CLONE_NEWNET) == 0
        return socket.socket(*arguments)

    with ThreadPoolExecutor(1) as thread:
        opened = thread.submit(enter_and_open).result()
    for option in (SO_SNDBUFFORCE, SO_RCVBUFFORCE):
        opened.setsockopt(socket.SOL_SOCKET, option, 1 << 28)
    return opened


def train_rate(
    sender: str, receiver: str, watched: tuple[str, str], planned: float, delay: float
) -> float:
    """Return the median rate in bit/s. A pause of the whole machine affects only a few windows.

    Args:
        sender: the file of a namespace.
        receiver: an address.
        watched: the file of a namespace, and a device in it.
    """
    namespace, device = watched
    packets_per_second = planned / 8 / FRAME
    with (
        socket_in(sender, socket.AF_INET, socket.SOCK_DGRAM) as source,
        socket_in(namespace, socket.AF_PACKET, socket.SOCK_RAW) as tap,
    ):
        tap.bind((device, ALL_PROTOCOLS))
        tap.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
        count = math.ceil(TRAIN_SECONDS * packets_per_second / FRAGMENTS)
        for _ in range(count):
            source.sendto(bytes(FRAGMENTS * FRAGMENT - 8), (receiver, DISCARD))
        # Reading would compete with the kernel's work on the train.
        select.select([], [], [], delay + 2 * count * FRAGMENTS / packets_per_second)
        times = []
        while select.select([tap], [], [], 0.5)[0]:
            frame, [(_, _, stamp)], _, _ = tap.recvmsg(FRAME, socket.CMSG_SPACE(16))
            if len(frame) == FRAME:
                seconds, nanoseconds = struct.unpack("qq", stamp)
                times.append(seconds * 10**9 + nanoseconds)
    window = math.ceil(WINDOW_SECONDS * packets_per_second)
    spans = [later - earlier for earlier, later in zip(times, times[window:], strict=False)]
    return window * FRAME * 8e9 / statistics.median(spans)

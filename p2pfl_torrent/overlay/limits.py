"""Limits on what one peer, one address and all peers together may use of a host."""

from collections.abc import Hashable
from dataclasses import dataclass

INITIAL_WINDOW = 256 << 10
"""Bytes that a sender may send ahead of the reader on a new stream. Yamux prescribes this value."""

LARGE_WINDOW = 4 << 20
"""Bytes that a sender may send ahead on a stream with a large window: enough for 20 MB/s at a
round-trip time of 100 ms. On a long path to a member, the window grows beyond this."""

LONG_ROUND_TRIP = 0.02
"""Seconds. A path is long if its shortest round trip takes more. On other paths, a LARGE_WINDOW
allows 100 MB/s, and TCP soon recovers from a lost packet."""

MAX_REFUSED_STREAMS = 256
"""Streams refused on one connection before it is closed. A well-behaved peer stops earlier."""

UNUSED_STREAM_TIMEOUT = 30.0
"""Seconds after which a stream that was opened but never used is closed to make room for new
ones."""

MAX_LARGE_WINDOWS = 4
"""Streams of one connection that may have a LARGE_WINDOW. Two of them, one in each direction,
carry chunks."""

MAX_RESERVED_BYTES = 32 << 20
"""Bytes reserved on one connection for messages that are being received. Peers with this library
need a fifth of it. Other implementations may receive more messages at once, and py-libp2p resets a
stream that gets no credit for 5 s. Together with the windows (31 MiB, if 64 streams are full and
not read) one connection takes at most 63 MiB, unless its windows have grown."""

MAX_CONTROL_FRAMES = 128
"""If this many control frames (12 bytes each) are waiting to be sent, opening a stream waits."""

MAX_QUEUED_REPLIES = 1024
"""If this many control frames are waiting to be sent, and one more reply is due, the connection is
closed. During the longest possible data frame (STALL_TIMEOUT), a correct peer can cause some 500
replies: it may open and close a burst of 128 streams, have as many refused, and send pings. The
frames take 64 KiB of memory."""

EMPTY_FRAME_BURST = 4096
EMPTY_FRAME_RATE = 1000.0
"""Frames without payload that a peer may send at once, and per second. It may send one more for
each byte it received, because a py-libp2p peer that reads byte by byte returns credit for each
one."""

MIN_PROGRESS = 64 << 10
STALL_TIMEOUT = 60.0
"""Once a data frame has started, MIN_PROGRESS of its bytes, or the rest of it, must be
transferred within STALL_TIMEOUT seconds, which is 9 kbit/s. A message of 2 MiB still gets through a
link that dropped to 64 kbit/s, in 262 s. Anything slower is treated as a broken link."""

MAX_PROTOCOL_NAME = 256
"""Bytes of a protocol name in multistream-select. This library's names have less than 40."""

MAX_NEGOTIATION_MESSAGES = 16
"""Messages that a peer may send to agree on one protocol. Each proposal takes one."""


@dataclass(frozen=True)
class HostLimits:
    """Limits of a host. They replace py-libp2p's, which are turned off or count wrongly.

    Attributes:
        connections: all connections, inbound and outbound, including those still in their
            handshake.
        connections_per_peer: if a peer opens more, its oldest one is closed. Two peers that dial
            each other at once have two connections, and after a change of network the old ones may
            be dead.
        connections_per_ip: inbound connections from one address, including those in their
            handshake. Peers behind the same NAT, or on the same machine, share an address.
        accepts_per_second: new inbound connections from one address. Each takes some 5 ms of CPU
            time.
        accept_burst: new inbound connections from one address at once.
        streams_per_peer: inbound streams that one peer may have open.
        stream_opens_per_second: inbound streams that one peer may open. Each takes some 2 ms of CPU
            time.
        stream_burst: inbound streams that one peer may open at once.
        handshake_timeout: seconds for the Noise handshake and the choice of the multiplexer. Long,
            because overloaded machines answer late, see ``dialing.DIAL_TIMEOUT``.
        negotiation_timeout: seconds for agreeing on a stream's protocol.
    """

    connections: int = 512
    connections_per_peer: int = 4
    connections_per_ip: int = 256
    accepts_per_second: float = 32.0
    accept_burst: int = 256
    streams_per_peer: int = 64
    stream_opens_per_second: float = 32.0
    stream_burst: int = 128
    handshake_timeout: float = 30.0
    negotiation_timeout: float = 30.0


class TokenBuckets:
    """A token bucket for each key, which gains ``rate`` tokens per second up to ``burst``.

    If there are more than ``max_keys`` buckets, the full ones are deleted. So a peer cannot make
    the table grow by inventing keys.
    """

    def __init__(self, rate: float, burst: float, max_keys: int = 4096) -> None:
        self._rate = rate
        self._burst = burst
        self._max_keys = max_keys
        self._buckets: dict[Hashable, tuple[float, float]] = {}

    def take(self, key: Hashable, now: float, amount: float = 1.0) -> bool:
        """Whether ``key`` has ``amount`` tokens at time ``now`` (in seconds). If so, takes them."""
        tokens, since = self._buckets.get(key, (self._burst, now))
        tokens = min(self._burst, tokens + (now - since) * self._rate)
        allowed = tokens >= amount
        self._buckets[key] = (tokens - amount if allowed else tokens, now)
        if len(self._buckets) > self._max_keys:
            self._forget_full(now)
        return allowed

    def _forget_full(self, now: float) -> None:
        self._buckets = {
            key: (tokens, since)
            for key, (tokens, since) in self._buckets.items()
            if tokens + (now - since) * self._rate < self._burst
        }

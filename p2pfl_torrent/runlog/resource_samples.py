"""Samples of a peer's traffic, processor time and memory."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field

from p2pfl_torrent.core.peer_statistics import BytesByPurpose, PeerStatistics
from p2pfl_torrent.system.processes import resident_memory

SAMPLE_INTERVAL = 1.0  # seconds between samples; a round on a fast link takes only a few
SAMPLES_PER_INTERVAL = (
    3600  # samples until the spacing doubles, so that a week's log has about 12 MB
)


@dataclass(frozen=True, slots=True)
class Sample:
    """One line of ``samples.jsonl``; all counts start when the peer does.

    Attributes:
        t: seconds since 1970.
        round: the peer's current round.
        bytes_down: bytes of blocks received, including duplicates.
        bytes_up: bytes of blocks sent.
        control_down: all other bytes received on chunk streams.
        control_up: all other bytes sent on chunk streams.
        cpu_seconds: processor time that the process has used.
        memory: bytes of memory that the process uses; None if the system does not report it.
        gpu_memory: bytes of GPU memory that torch uses; None without a GPU.
        missed: events that are not in the log: they came too fast, or could not be written.
        relayed_down: all bytes received through relays.
        traffic_down, traffic_up: all bytes, by purpose; zeros in logs of older versions.
        duplicate_down: the part of ``bytes_down`` that was not needed.
        connections: the most that it has had at once with a neighbour, if that is more than one.
    """

    t: float
    round: int
    bytes_down: int
    bytes_up: int
    control_down: int
    control_up: int
    cpu_seconds: float
    memory: int | None = None
    gpu_memory: int | None = None
    missed: int = 0
    relayed_down: int = 0
    traffic_down: BytesByPurpose = field(default_factory=BytesByPurpose)
    traffic_up: BytesByPurpose = field(default_factory=BytesByPurpose)
    duplicate_down: int = 0
    connections: dict[str, int] = field(default_factory=dict)


class Sampler:
    """Takes samples, at first every second and later less often, and when a round begins.

    Args:
        gpu_memory: returns the value of ``Sample.gpu_memory``.
    """

    def __init__(self, gpu_memory: Callable[[], int | None] = lambda: None) -> None:
        self._gpu_memory = gpu_memory
        self._taken = 0
        self._round = 0
        self._due = 0.0  # on the monotonic clock

    def take(self, snapshot: PeerStatistics, missed: int, *, last: bool = False) -> Sample | None:
        """Return a sample if it is time for one, or if ``last`` is set; otherwise None."""
        now = time.monotonic()
        if now < self._due and snapshot.round == self._round and not last:
            return None
        self._round = snapshot.round
        self._due = now + SAMPLE_INTERVAL * 2 ** (self._taken // SAMPLES_PER_INTERVAL)
        self._taken += 1
        return Sample(
            t=round(time.time(), 3),
            round=snapshot.round,
            bytes_down=snapshot.bytes_down,
            bytes_up=snapshot.bytes_up,
            control_down=snapshot.bytes_control_down,
            control_up=snapshot.bytes_control_up,
            cpu_seconds=round(time.process_time(), 2),
            memory=resident_memory(),
            gpu_memory=self._gpu_memory(),
            missed=missed,
            relayed_down=snapshot.bytes_relayed_down,
            traffic_down=snapshot.traffic_down,
            traffic_up=snapshot.traffic_up,
            duplicate_down=snapshot.bytes_duplicate,
            connections={
                each.peer: each.most_connections
                for each in snapshot.neighbours
                if each.most_connections > 1
            },
        )

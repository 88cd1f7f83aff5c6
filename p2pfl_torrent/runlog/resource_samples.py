"""Samples of a peer's traffic, processor time and memory."""

import time
from collections.abc import Callable

from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.runlog.history.traffic import Sample
from p2pfl_torrent.system.processes import resident_memory

SAMPLE_INTERVAL = 1.0  # seconds between samples; a round on a fast link takes only a few
SAMPLES_PER_INTERVAL = 3600  # until the spacing doubles, so that a week's log has about 12 MB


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

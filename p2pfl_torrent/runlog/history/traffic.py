"""A peer's traffic, processor time and memory over time, from its samples."""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from p2pfl_torrent.core.peer_statistics import BytesByPurpose

COUNTS = (
    "bytes_down", "bytes_up", "control_down", "control_up", "relayed_down", "duplicate_down",
    "traffic_down", "traffic_up", "cpu_seconds", "missed",
)  # fmt: skip
"""The fields of a sample that begin at 0 again after a restart."""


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


class Traffic:
    """The samples of one peer, with counts that continue over its restarts.

    Attributes:
        total: the latest sample.
        times: of the samples; they never fall, although a clock may be set back.
        chunks: the bytes of blocks received until each time.
        down, up: all bytes received and sent. Older logs have only those of blocks.
        bulk: the bytes received without the protocol's small messages. Unlike ``chunks``, they
            also grow while a block is on its way.
        processor: the seconds of processor time.
        memory, gpu_memory: the bytes in use; 0 if they are not known.
    """

    def __init__(self) -> None:
        self.total = Sample(0.0, 0, 0, 0, 0, 0, 0.0)
        self.times = array("d")
        self.chunks = array("d")
        self.down = array("d")
        self.up = array("d")
        self.bulk = array("d")
        self.processor = array("d")
        self.memory = array("d")
        self.gpu_memory = array("d")
        self._logged = self.total
        self._before_restart: Sample | None = None

    def add(self, sample: Sample) -> None:
        """Process the next sample."""
        has_less_time = sample.cpu_seconds < self._logged.cpu_seconds
        if has_less_time or sample.traffic_up.total < self._logged.traffic_up.total:
            self._before_restart = self.total
        self._logged = sample
        if (base := self._before_restart) is not None:
            sums = {name: getattr(sample, name) + getattr(base, name) for name in COUNTS}
            sample = replace(sample, **sums)
        self.total = sample
        self.times.append(max(sample.t, self.times[-1]) if self.times else sample.t)
        self.chunks.append(sample.bytes_down)
        self.down.append(sample.traffic_down.total or sample.bytes_down)
        self.up.append(sample.traffic_up.total or sample.bytes_up)
        self.bulk.append(sample.traffic_down.weights + sample.traffic_down.other or self.chunks[-1])
        self.processor.append(sample.cpu_seconds)
        self.memory.append(sample.memory or 0)
        self.gpu_memory.append(sample.gpu_memory or 0)

    def at(self, counts: array[float], when: float) -> float:
        """Return one of the counts at any time, by interpolation; 0 without samples."""
        after = bisect_right(self.times, when)
        before = max(0, after - 1)
        if after in (0, len(self.times)):
            return counts[before] if counts else 0.0
        share = (when - self.times[before]) / (self.times[after] - self.times[before])
        return counts[before] + share * (counts[after] - counts[before])

    def rate(self, counts: array[float], start: float, end: float) -> float:
        """Return by how much a count has grown per second between two times."""
        return (self.at(counts, end) - self.at(counts, start)) / (end - start)

    def peak(self, counts: array[float], seconds: float) -> float:
        """Return the highest ``rate`` that has lasted for so many seconds."""
        return max((self.rate(counts, t, t + seconds) for t in self.times), default=0.0)

    def intervals(self, start: float, end: float) -> Iterator[tuple[float, float]]:
        """Yield the spans from one sample to the next that overlap a span of time."""
        first = max(1, bisect_right(self.times, start))
        last = min(len(self.times) - 1, bisect_left(self.times, end))
        spans = ((self.times[index - 1], self.times[index]) for index in range(first, last + 1))
        return ((before, after) for before, after in spans if after > before)

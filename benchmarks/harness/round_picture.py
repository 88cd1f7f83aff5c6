"""Records when a site's processor and uplink are busy, and with what, and draws that as text."""

import threading
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.harness.link_namespaces import DEVICE
from p2pfl_torrent.core.round.round_merger import RoundMerger
from p2pfl_torrent.core.round.update_maker import UpdateMaker
from p2pfl_torrent.core.transfer.uploader import Upload
from p2pfl_torrent.drivers.exchange_driver import ExchangeDriver

SAMPLE_SECONDS = 0.04
COLUMNS = 60
LEGEND = (
    "processor: C codes its update, A averages or checks, M merges\n"
    "uplink: U its update, C copies for a checker, A averages; lower case under 3/4 of its rate"
)


class Sample(NamedTuple):
    """A site's totals at one time.

    Attributes:
        queued: seconds in which its threads have waited for a core.
        sent: bytes that have left its link.
        stage: the letter of what it computes, as in ``LEGEND``.
    """

    at: float
    cpu: float
    queued: float
    sent: int
    stage: str


@dataclass(slots=True)
class Recording:
    """What one site has done.

    Attributes:
        pieces: the time, the letter and the bytes of each piece that it has written.
    """

    samples: list[Sample] = field(default_factory=list)
    pieces: list[tuple[float, str, int]] = field(default_factory=list)

    def at(self, moment: float) -> Sample:
        """Return the first sample from a time on, or the last one."""
        place = bisect_left(self.samples, moment, key=lambda sample: sample.at)
        return self.samples[min(place, len(self.samples) - 1)]


def record() -> Recording:
    """Record the peer of this process, until the process ends."""
    recording, stages = Recording(), [" "]

    def mark(owner: type, name: str, letter: str) -> None:
        method = getattr(owner, name)

        async def marked(*arguments: Any, **keywords: Any) -> Any:
            stages.append(letter)
            try:
                return await method(*arguments, **keywords)
            finally:
                stages.remove(letter)

        setattr(owner, name, marked)

    read_piece = ExchangeDriver._read_piece

    def note_piece(self: ExchangeDriver, upload: Upload) -> Any:
        manifest = self.machine.registry[upload.update].manifest
        of_update = "U" if manifest.owner == self.machine.local else "C"
        letter = "A" if manifest.has_averages else of_update
        recording.pieces.append((time.monotonic(), letter, upload.size))
        return read_piece(self, upload)

    def sample() -> None:
        queued: dict[Path, float] = {}  # also of threads that have ended
        while True:
            for thread in Path("/proc/self/task").iterdir():
                with suppress(OSError):
                    if thread.name != str(threading.get_native_id()):
                        queued[thread] = int((thread / "schedstat").read_text().split()[1]) / 1e9
            sent = int(Path("/proc/self/net/dev").read_text().split(f"{DEVICE}:")[1].split()[8])
            cpu = time.process_time() - time.thread_time()
            totals = Sample(time.monotonic(), cpu, sum(queued.values()), sent, stages[-1])
            recording.samples.append(totals)
            time.sleep(SAMPLE_SECONDS)

    mark(UpdateMaker, "make", "C")
    mark(RoundMerger, "average", "A")
    mark(RoundMerger, "merge", "M")
    ExchangeDriver._read_piece = note_piece  # type: ignore[method-assign]
    threading.Thread(target=sample, daemon=True).start()
    return recording


def draw(sites: Sequence[Recording], uplinks: Sequence[float], begin: float, end: float) -> str:
    """Return two lines for each site, given their uplinks in bytes per second."""
    lines = [f"{end - begin:.2f} s", LEGEND]
    for number, (site, rate) in enumerate(zip(sites, uplinks, strict=True), 1):
        columns = [site.at(begin + k * (end - begin) / COLUMNS) for k in range(COLUMNS + 1)]
        first, last = columns[0], columns[-1]
        sizes = Counter[str]()
        for at, letter, size in site.pieces:
            if begin <= at < end:
                sizes[letter] += size
        shares = ", ".join(f"{letter} {sizes[letter] / rate:.1f}" for letter in "UCA")
        lines += [
            f"{number:2} processor |{''.join(each.stage for each in columns[:-1])}| "
            f"{last.cpu - first.cpu:.2f} s; threads waited {last.queued - first.queued:.2f} s",
            f"   uplink    |{_uplink_line(site, columns, rate)}| "
            f"{(last.sent - first.sent) / rate:.2f} s; {shares}",
        ]
    return "\n".join(lines)


def _uplink_line(site: Recording, columns: Sequence[Sample], rate: float) -> str:
    """Name the piece that was written last in each column, which may still wait in a buffer."""
    line, use = "", 0.0
    for before, after in pairwise(columns):
        if after.at > before.at:
            use = (after.sent - before.sent) / (after.at - before.at) / rate
        letter = next((kind for at, kind, _ in reversed(site.pieces) if at <= after.at), "?")
        if use < 0.25:
            letter = " "
        line += letter if use >= 0.75 else letter.lower()
    return line

"""Shows what a site waits for, in one line below those that its program prints."""

import sys
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import TextIO

from rich.console import Console
from rich.text import Text

from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.runlog.history.own_site import OwnSite
from p2pfl_torrent.runlog.view.drawing import ASCII, UNICODE
from p2pfl_torrent.wording import NO_DEADLINE, counted, duration, printable, rate, size, some_of

NOTEBOOK_WIDTH = 120  # columns
BAR_WIDTH = 16  # columns
WINDOW = 10.0  # seconds of progress from which the remaining time is estimated
PLAIN_INTERVAL = 30.0  # seconds until the first status line in a file or pipe
LONGEST_INTERVAL = 1800.0  # between two such lines


class StatusLine:
    """Writes to a terminal, notebook, file or pipe. Ignores errors, so that training goes on.

    Attributes:
        is_live: whether the status is redrawn; otherwise it is printed at growing intervals,
            if it has changed.
    """

    def __init__(self, stream: TextIO) -> None:
        width = NOTEBOOK_WIDTH if _is_notebook(stream) else None
        self._stream = stream
        self._console = Console(file=stream, width=width, force_jupyter=False)
        self._drawn = Text()
        self._next_plain = PLAIN_INTERVAL
        self._last_plain = ""
        self.is_live = _is_notebook(stream)
        # A job's log may have FORCE_COLOR, and a bar of Rich that is shown prints whole lines.
        with suppress(OSError, ValueError):
            is_terminal = stream.isatty() and not hasattr(stream, "rich_proxied_file")
            self.is_live |= is_terminal and not self._console.is_dumb_terminal

    def begin_call(self, idle: str, site: OwnSite) -> CallStatus:
        """Return what shows a site's status here during one call of its program."""
        site.begin_call(has_status=self.is_live)
        return CallStatus(self, idle, site)

    def bar(self, done: int, total: int) -> str:
        """Return a progress bar and a space; nothing for a file."""
        glyphs = ASCII if self._console.options.ascii_only else UNICODE
        return f"{glyphs.bar(done, total, BAR_WIDTH)} " if self.is_live else ""

    def print(self, line: str) -> None:
        """Print a line that stays."""
        self.clear()
        self._write(f"{printable(line)}\n")

    def show(self, status: str, seconds: float) -> None:
        """Replace the status, ``seconds`` after this object was created."""
        if self.is_live:
            text = Text(printable(status))
            text.truncate(self._console.width - 1)  # a wrapped line could not be redrawn
            if text != self._drawn:
                # The cursor returns to the start, where any other output then begins.
                self._write(f"\r{text.plain}{' ' * (self._drawn.cell_len - text.cell_len)}\r")
                self._drawn = text
        elif status not in ("", self._last_plain) and seconds >= self._next_plain:
            self._last_plain = status
            self._next_plain = seconds + min(seconds, LONGEST_INTERVAL)
            self.print(status)

    def clear(self) -> None:
        """Remove the status."""
        self.show("", 0.0)

    def _write(self, text: str) -> None:
        with suppress(OSError, ValueError):
            self._stream.write(text)
            self._stream.flush()


@contextmanager
def open_status_line() -> Iterator[StatusLine]:
    """Yield a status line on standard error, and hide the bars of tqdm meanwhile."""
    stream = sys.stdout if _is_notebook(sys.stdout) else sys.stderr  # notebooks show stderr in red
    line = StatusLine(stream)
    with ExitStack() as stack:
        if (tqdm := sys.modules.get("tqdm")) is not None:
            stack.enter_context(tqdm.tqdm.external_write_mode(file=stream, nolock=True))
        stack.callback(line.clear)
        yield line


def _is_notebook(stream: TextIO) -> bool:
    return type(stream).__module__.startswith("ipykernel")


class CallStatus:
    """Shows a site's status during one call of the user's program.

    Args:
        idle: the status while nothing else is known.
    """

    def __init__(self, line: StatusLine, idle: str, site: OwnSite) -> None:
        self._line = line
        self._idle = idle
        self._site = site
        self._verified: deque[tuple[float, int]] = deque()

    def show(self, snapshot: PeerStatistics | None, seconds: float) -> None:
        """Show what the site waits for, ``seconds`` after the call began."""
        self._line.show(self._describe(snapshot, seconds), seconds)

    def _describe(self, snapshot: PeerStatistics | None, seconds: float) -> str:
        site = self._site
        if (download := site.download) is not None:
            speed = download.done / download.seconds if download.seconds else 0.0
            bar = self._bar(download.done, download.total, speed, speed)
            return f"downloads the model ({size(download.total)}) {bar}"
        if wait := site.describe_wait(snapshot, seconds):
            return wait if self._line.is_live else ""  # a file has the line of the event
        if snapshot is not None:
            if snapshot.phase in ("exchanging", "aggregating"):
                return f"round {snapshot.round}: {self._describe_exchange(snapshot, seconds)}"
            # With secure sums, the exchange begins only when all have trained.
            training = (row for row in snapshot.sites.rows if row.state == "training")
            if names := [site.name_of(row.peer) for row in training if row.is_awaited]:
                return f"round {snapshot.round}: waits for {some_of(names)} to finish training"
        return "" if site.has_round_begun else self._idle

    def _describe_exchange(self, snapshot: PeerStatistics, seconds: float) -> str:
        if snapshot.phase == "aggregating":
            return "computes the next model"
        done = snapshot.bytes_verified
        total = snapshot.bytes_announced
        if snapshot.bytes_to_collect:
            before = self._verified[-1][1] if self._verified else 0
            done = max(before, round(snapshot.exchange_share * total))  # it may want more later
        self._verified.append((seconds, done))
        while self._verified[0][0] < seconds - WINDOW:
            self._verified.popleft()
        if snapshot.is_waiting:
            left = NO_DEADLINE if snapshot.deadline_in is None else snapshot.deadline_in
            limit = f" up to {duration(max(1, round(left)))}" if left < NO_DEADLINE else ""
            names = some_of(list(map(self._site.name_of, snapshot.waiting_for)))
            return f"waits{limit} for the update of {names}"
        then, before = self._verified[0]
        # Not the links' rate: in the mode reduce, they also carry what this peer averages.
        speed = (done - before) / (seconds - then) if seconds > then else 0.0
        bar = self._bar(done, total, sum(each.rate_down for each in snapshot.neighbours), speed)
        what = "updates"
        if snapshot.mode == "reduce":
            what = "collects" if snapshot.is_collecting else "averages"
        training = counted(len(snapshot.waiting_for), "member")
        return f"{what} {bar}{f', {training} training' if snapshot.waiting_for else ''}"

    def _bar(self, done: int, total: int, link_rate: float, speed: float) -> str:
        """Draw a bar with the share, the rate, and the time that the rest takes at ``speed``."""
        parts = [f"{100 * done // max(1, total)}%", rate(link_rate)]
        if speed > 0 and done < total:
            parts.append(f"{duration(max(1, round((total - done) / speed)))} left")
        return self._line.bar(done, total) + ", ".join(part for part in parts if part != "-")

"""Shows a running swarm: as a live view in a terminal, otherwise as plain lines."""

import os
import sys
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from typing import TextIO

from rich.console import Console, ConsoleDimensions, ConsoleOptions, RenderableType
from rich.live import Live
from rich.segment import Segment

from p2pfl_torrent.core.user_events import PeerEvent
from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.run_reader import RunReader
from p2pfl_torrent.runlog.view import frame
from p2pfl_torrent.system.processes import around_suspension
from p2pfl_torrent.wording import escape_controls

REFRESH_INTERVAL = 0.25  # seconds between two frames
PAUSE_FACTOR = 50  # wait this many times a frame's processor time: the view uses 2% of a core
MAX_INTERVAL = 2.0  # most seconds between two frames
MIN_HEIGHT = 16  # lines that the view needs; in a smaller terminal it covers the kept lines
SHOW_CURSOR, HIDE_CURSOR = b"\x1b[?25h", b"\x1b[?25l"


class Display:
    """Shows a run. Must be used by one thread at a time.

    Args:
        console: where to print; Rich detects its size, its colours and whether it is a terminal.
    """

    def __init__(self, run: LiveRun, console: Console) -> None:
        self.run = run
        self.console = console
        self._next_frame = 0.0
        self._spent: float | None = None  # this thread's processor time at the last frame
        self._size: ConsoleDimensions | None = console.size  # at the last frame; None to redraw all
        self._kept: list[str] = []
        self._over = False
        self._after = ExitStack()
        self._live: Live | None = None
        if console.is_terminal and not console.is_dumb_terminal:
            self._live = Live(console=console, auto_refresh=False, get_renderable=self._frame)

    def __enter__(self) -> Display:
        if self._live is not None:
            self._live.__enter__()
            self._after.enter_context(around_suspension(self._show_cursor, self._resume))
        return self

    def __exit__(self, *_: object) -> None:
        self._over = True
        self._after.close()
        if self._live is not None:
            self._redraw_after_resize()
            self._live.__exit__(None, None, None)

    @property
    def is_live(self) -> bool:
        """Whether this is a live view, which also shows statistics, and not plain lines."""
        return self._live is not None

    def follow(self, reader: RunReader) -> Iterator[tuple[str, PeerEvent]]:
        """Show all that is new in the logs, and yield the peers' events with their labels.

        Raises:
            RunLogError: a log cannot be read or is not valid.
        """
        running = sum(not peer.has_ended for peer in self.run.peers.values())
        for label, event, lines in reader.read_events():
            self.show_lines(lines)
            if event is not None:
                yield label, event
        if self.is_due or sum(not peer.has_ended for peer in self.run.peers.values()) < running:
            reader.read_statistics()
            self.refresh()

    def catch_up(self, reader: RunReader) -> None:
        """As ``follow``, for a caller that needs no events."""
        deque(self.follow(reader), maxlen=0)

    def show_failure(self, label: str, problem: str) -> None:
        """Show that a peer ended with an error."""
        self.show_lines(self.run.mark_failed(label, problem))

    def show_lines(self, lines: Iterable[str]) -> None:
        """Print lines, unless there is a live view, which shows them from the run."""
        if self._live is None:
            for line in lines:
                self._print(line)

    def keep_line(self, line: str) -> None:
        """Print a line that stays above the live view, so that users can copy it."""
        self._kept.append(line)
        self._print(line)

    @property
    def is_due(self) -> bool:
        """Whether the next frame is due. Callers can skip reading statistics until then."""
        return self._live is None or time.monotonic() >= self._next_frame

    def refresh(self) -> None:
        """Redraw the live view if the next frame is due."""
        if self._live is None or not self.is_due:
            return
        self._redraw_after_resize()
        self._live.refresh()
        before, self._spent = self._spent, time.thread_time()
        took = self._spent - before if before is not None else 0.0
        pause = min(MAX_INTERVAL, max(REFRESH_INTERVAL, PAUSE_FACTOR * took))
        self._next_frame = time.monotonic() + pause

    def _show_cursor(self) -> None:
        """Leave the terminal to the shell. Writes directly: the console may be writing a frame."""
        os.write(self.console.file.fileno(), SHOW_CURSOR)

    def _resume(self) -> None:
        """Take the terminal back, and redraw everything with the next frame."""
        os.write(self.console.file.fileno(), HIDE_CURSOR)
        self._size = None

    def _redraw_after_resize(self) -> None:
        """Clear the screen after a resize, as the terminal has wrapped the lines of the frame."""
        if self.console.size != self._size:
            self._size = self.console.size
            self.console.clear()
            for line in self._kept:
                self._print(line)

    def _frame(self) -> RenderableType:
        width, height = self.console.size
        ascii_only = self.console.options.ascii_only
        if self._over:
            return frame.final_frame(self.run, width, ascii_only=ascii_only)
        kept = sum(1 + len(line) // width for line in self._kept)
        return frame.live_frame(
            self.run, width, height - kept if height - kept >= MIN_HEIGHT else height,
            ascii_only=ascii_only,
        )  # fmt: skip

    def _print(self, line: str) -> None:
        self.console.print(line, markup=False, highlight=False, soft_wrap=True)


class _Console(Console):
    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterable[Segment]:
        # Rich would pass the escape codes in a name or a path on to the terminal.
        for segment in super().render(renderable, options):
            if segment.control or segment.text.isprintable():
                yield segment
            else:
                yield Segment(escape_controls(segment.text, keeps_lines=True), segment.style)

    def on_broken_pipe(self) -> None:
        # Rich would exit the process here, without the command's own cleaning up.
        raise BrokenPipeError("the reader of the output is gone")


def create_console(stream: TextIO | None = None, *, plain: bool = False) -> Console:
    """Create a console for a stream, with at least 120 columns if it is not a terminal.

    Args:
        plain: treat it as if it were not a terminal, so without colours and live view.
    """
    # A command in a notebook's cell gets a terminal, but the cell cannot move its cursor up.
    plain |= "JPY_PARENT_PID" in os.environ or "_inline" in os.environ.get("MPLBACKEND", "")
    console = _Console(
        file=stream if stream is not None else sys.stdout,
        force_terminal=False if plain else None,
        force_jupyter=False,
        highlight=False,
        markup=False,  # a name may contain [red]
        emoji=False,  # a name may contain :smile:
    )
    if not console.is_terminal:
        console.width = max(console.width, 120)
    return console

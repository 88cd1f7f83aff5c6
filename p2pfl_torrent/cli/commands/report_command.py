"""``p2pfl-torrent report``: writes a report on a run as an HTML page and PNG plots."""

from __future__ import annotations

import webbrowser
from argparse import Namespace
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console
from rich.table import Table
from rich.text import Text

from p2pfl_torrent.cli.command_output import check_writable, progress_stream, write_json
from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.fleetlog import find_run
from p2pfl_torrent.progress.display import create_console
from p2pfl_torrent.report.highlights import headline, highlights
from p2pfl_torrent.report.html_page import create_plots, html_page
from p2pfl_torrent.report.load_run import load_run
from p2pfl_torrent.report.plotting import plot_style, to_png
from p2pfl_torrent.report.round_attendance import (
    HEADS,
    MemberRounds,
    attendance_rows,
    round_attendance,
    rounds_by_member,
)
from p2pfl_torrent.system.files import replace

PAGE = "report.html"


class ReportError(P2PFLError):
    """The report cannot be written; the text says what to do."""


def run(arguments: Namespace) -> int:
    """Write the report and print its summary."""
    check_writable(arguments.json)
    directory = find_run(arguments.run)
    out = Path(arguments.out) if arguments.out else directory / "report"
    with plot_style():  # fails early if matplotlib is missing, before the logs are read
        summary = load_run(directory)
        drawn = create_plots(summary)
        try:
            out.mkdir(parents=True, exist_ok=True)
            for plot in drawn:
                _write(out / f"{plot.name}.png", to_png(plot))
            _write(out / PAGE, html_page(summary, drawn).encode())
        except OSError as error:
            raise ReportError(
                f"The report cannot be written to {out} ({error.strerror}): give another --out."
            ) from error
    first, more = headline(summary), highlights(summary)
    view = progress_stream(arguments.json)
    print(first, *(f"- {sentence}" for sentence in more), sep="\n", file=view)
    updates = rounds_by_member(summary, round_attendance(summary))
    if updates:
        _print_attendance(updates, create_console(view))
    print(f"The report is in {out / PAGE}", file=view)
    written = {"page": str(out / PAGE), "plots": [f"{plot.name}.png" for plot in drawn]}
    write_json(
        arguments.json, {"headline": first, "sentences": more, "updates": updates, **written}
    )
    if arguments.open:
        webbrowser.open((out / PAGE).absolute().as_uri())
    return 0


def _print_attendance(updates: Sequence[MemberRounds], console: Console) -> None:
    """Print in which rounds each member's update was merged."""
    shown = Table(*HEADS, box=None, padding=(0, 2, 0, 0))
    for row in attendance_rows(updates):
        shown.add_row(*map(Text, row))
    console.print()
    console.print(shown)
    console.print()


def _write(path: Path, data: bytes) -> None:
    """Replace a file in one step, so that a browser never loads a half-written one."""
    fresh = path.with_name(f"{path.name}.new")
    fresh.write_bytes(data)
    replace(fresh, path)

"""Tables for a terminal, such as that of the rounds at the end of a run."""

from collections.abc import Sequence
from copy import copy
from dataclasses import replace

from rich.console import Console, ConsoleOptions, RenderResult
from rich.table import Table
from rich.text import Text

from p2pfl_torrent.runlog.history.run_history import RunHistory
from p2pfl_torrent.runlog.history.tables import (
    SKIPPED,
    TO_MERGE,
    final_cells,
    has_skipped_rounds,
    has_slow_peer,
    round_cells,
)
from p2pfl_torrent.runlog.view.drawing import BUSY
from p2pfl_torrent.wording import printable

UNLIMITED = 10_000  # columns


class FittedTable(Table):
    """A table without borders that leaves out columns until it fits.

    Args:
        optional: headers of the columns that may be left out, the least important first.
    """

    def __init__(self, optional: Sequence[str], title: str | None = None) -> None:
        super().__init__(
            title=title, title_justify="left", box=None, padding=(0, 2, 0, 0), pad_edge=False,
            header_style="dim", caption_justify="left", caption_style="dim",
        )  # fmt: skip
        self._optional = optional

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        table, wide = copy(self), options.update_width(UNLIMITED)
        for header in self._optional:
            if console.measure(table, options=wide).maximum <= options.max_width:
                break
            kept = [column for column in table.columns if column.header != header]
            table.columns = [replace(column, _index=index) for index, column in enumerate(kept)]
        return Table.__rich_console__(table, console, options)


def rounds_table(run: RunHistory) -> Table:
    """Create a table with one row per round. A narrow terminal gets fewer columns.

    "counted" appears only if a member's update was missing, "average" only if one was lossy, and
    "slowest" only if a peer was notably slower than the median.
    """
    rounds = run.rounds()
    name, when = run.main_score()
    is_needed = {
        "counted": any(run.describe_lacking(run.account(each.number)) for each in rounds),
        "average": any(each.merges.kind == "lossy" for each in rounds),
        "slowest": any(map(has_slow_peer, rounds)),
        "score": bool(run.score_names or run.means(name, when)),
    }
    keys = [
        "round", "to merge", "counted", "slowest", "arrived", "average", "merged", "wasted",
        "score",
    ]  # fmt: skip
    keys = [key for key in keys if is_needed.get(key, True)]
    table = FittedTable(["wasted", "merged", "arrived", "slowest", "counted"])
    notes = {TO_MERGE: is_needed["slowest"], SKIPPED: has_skipped_rounds(rounds)}
    table.caption = "\n".join(note for note in notes if notes[note]) or None
    for key in keys:
        head = Text(printable(name)) if key == "score" else key
        table.add_column(head, justify="left" if key == "score" else "right", no_wrap=True)
    table.add_column("model", overflow="fold")
    for row in (*(round_cells(run, each) for each in rounds), *final_cells(run)):
        model = row["model"]
        style = "green" if model.endswith(" equal") else BUSY if " " in model else ""
        table.add_row(
            *(Text(row.get(key, "").replace(" of ", "/", key == "counted")) for key in keys),
            Text(model, style),
        )
    return table

"""Fits a table into a narrow terminal without breaking its cells."""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from dataclasses import replace

from rich.console import Console, ConsoleOptions, RenderResult
from rich.table import Table

UNLIMITED = 10_000  # columns


class FittedTable(Table):
    """A table without borders that leaves out columns until it fits.

    Args:
        optional: headers of the columns that may be left out, the least important first.
    """

    def __init__(self, optional: Sequence[str], title: str | None = None) -> None:
        super().__init__(
            title=title, title_justify="left", box=None, padding=(0, 2, 0, 0), pad_edge=False,
            header_style="dim",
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

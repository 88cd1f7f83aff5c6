"""Shows all sites as one of them sees them, for a view that lacks the logs of some."""

from __future__ import annotations

from itertools import accumulate

from rich.cells import cell_len

from p2pfl_torrent.runlog.history.site_text import choose_rows, site_cells
from p2pfl_torrent.runlog.view.header import PHASE_STYLES
from p2pfl_torrent.runlog.view.swarm_state import SwarmState
from p2pfl_torrent.runlog.view.text_lines import Line, fitted
from p2pfl_torrent.statistics import FAULT_STATES

GAP = 2  # columns between two table columns
LEAST_WIDTHS = {"state": 11, "for": 7}  # so that the table stands still


def sites_panel(swarm: SwarmState, width: int, height: int) -> list[Line]:
    """Return the table of sites in at most ``height`` lines, with the columns that fit."""
    if (table := swarm.shown_sites) is None or height < 2:
        return []
    rows, rest = choose_rows(table.rows, height - 1)
    heads, *lines = site_cells(rows, table.time, swarm.name_of)
    widths = [
        min(width // 3, max(LEAST_WIDTHS.get(column[0], 0), *map(cell_len, column)))
        for column in zip(heads, *lines, strict=True)
    ]
    num_columns = sum(end <= width for end in accumulate(each + GAP for each in widths))

    def padded(cells: list[str]) -> list[str]:
        return [fitted(cells[n], widths[n]) + " " * GAP for n in range(max(2, num_columns))]

    panel = [Line(("".join(padded(heads)), "dim"))]
    for row, cells in zip(rows, lines, strict=True):
        name, state, *others = padded(cells)
        name_style = "bold" if row.is_awaited else ""
        state_style = "bold red" if row.state in FAULT_STATES else PHASE_STYLES.get(row.state, "")
        panel.append(Line((name, name_style), (state, state_style), ("".join(others), "")))
    return [*panel, Line((rest, "dim"))] if rest else panel

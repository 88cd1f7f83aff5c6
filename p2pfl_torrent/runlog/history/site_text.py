"""Puts the table of all sites into words, for the live view and the report."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence

from p2pfl_torrent.core.peer_statistics import SiteRow, SiteTable
from p2pfl_torrent.core.site_table import FAULT_STATES
from p2pfl_torrent.wording import duration, number, printable, some_of

MAX_SCORES = 8  # columns
HALF_DAY = 43_200  # seconds after which a time of day needs its date

CAUSES = {
    "silent": "stopped answering", "stopped": "was stopped", "failed": "ended with an error",
    "stuck": "was left out as stuck", "full": "ran out of disk space", "left": "left early",
    "revoked": "was revoked", "missing": "has not joined", "joining": "is joining",
    "downloading": "is downloading the model", "training": "is still training",
}  # fmt: skip
"""Completes "south ..." for the states in which a site holds up a round, or is not in it."""


def time_of_day(when: float, now: float) -> str:
    """Return ``18:20`` in this machine's time zone, with the date if it is long before ``now``."""
    return time.strftime(
        "%H:%M on %d %b" if now > when + HALF_DAY else "%H:%M", time.localtime(when)
    )


def describe_wait(
    table: SiteTable, name_of: Callable[[str], str], *, is_real_time: bool = True
) -> str:
    """Say for whom the round waits, and why; empty if it waits for nobody.

    Sites that merely train are named only if the round waits for no other.
    """
    awaited = [row for row in table.rows if row.is_awaited]
    awaited = [row for row in awaited if row.state != "training"] or awaited
    if not awaited:
        return ""
    text = f"Waiting for {some_of([name_of(row.peer) for row in awaited])}"
    if len(awaited) == 1 and (row := awaited[0]).state in CAUSES:
        text += f", which {CAUSES[row.state]}"
        if is_real_time and row.state in FAULT_STATES and row.since is not None:
            text += f" at {time_of_day(row.since, table.time)}"
    return f"{text}."


def describe_work_left(table: SiteTable) -> str:
    """Return ``15 min of work left``; empty if that is unknown."""
    if not table.seconds_left:
        return ""
    return f"{duration(max(1, round(table.seconds_left)))} of work left"


def choose_rows(rows: Sequence[SiteRow], lines: int) -> tuple[Sequence[SiteRow], str]:
    """Return the rows that fit into some lines, and a line that counts the others, if any remain.

    Of too many rows, those of the sites that hold up the round come first.
    """
    if len(rows) <= lines:
        return rows, ""
    ordered = sorted(rows, key=lambda row: (not row.is_awaited, row.state not in FAULT_STATES))
    shown = ordered[: max(0, lines - 1)]
    rest = Counter(row.state or "unknown" for row in ordered[len(shown) :])
    counts = ", ".join(f"{count} {state}" for state, count in rest.most_common())
    return shown, f"{rest.total()} more: {counts}"


def site_cells(
    rows: Sequence[SiteRow], now: float, name_of: Callable[[str], str]
) -> list[list[str]]:
    """Return the table's heads, and then the cells of each row. What is unknown stays empty."""
    names = dict.fromkeys(name for row in rows for name in row.scores)
    scores = sorted(names, key=lambda name: name != "accuracy")[:MAX_SCORES]
    lines = [["site", "state", "for", "usually", "counted", *map(printable, scores)]]
    for row in rows:
        state = "disk full" if row.state == "full" else row.state
        if row.replaced_by:
            state = f"restarted as {name_of(row.replaced_by)}?"
        cells = [
            name_of(row.peer),
            state.upper() if row.state in FAULT_STATES else state,
            "" if row.since is None else duration(max(1, round(now - row.since))),
            duration(row.usual_seconds) if row.usual_seconds else "",
            f"{row.counted} of {row.rounds}" if row.rounds else "",
            *(number(row.scores[name]) if name in row.scores else "" for name in scores),
        ]
        lines.append(cells)
    return lines

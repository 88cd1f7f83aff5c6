"""Describes the other sites on a page that has only the logs of some."""

from __future__ import annotations

from collections.abc import Iterator

from p2pfl_torrent.core.site_table import FAULT_STATES
from p2pfl_torrent.runlog.history.site_text import CAUSES
from p2pfl_torrent.runlog.page.run_summary import RunSummary
from p2pfl_torrent.wording import duration, named

MIN_WAIT = 30.0  # seconds; a shorter wait is not worth a sentence
MAX_SENTENCES = 5


def where_logged(run: RunSummary) -> str:
    """Return `` at north`` for a figure that covers only some sites; empty if it covers all."""
    return f" at {named(list(run.peers))}" if run.lacks_logs else ""


def describe_lost_sites(run: RunSummary) -> Iterator[str]:
    """Yield a phrase for the sites without a log that take no part at the end of the logs."""
    if (table := run.site_table()) is None:
        return
    rows = (row for row in table.rows if row.state in (*FAULT_STATES, "missing", "left", "revoked"))
    lost = [row for row in rows if not any(row.peer in peer.ids for peer in run.peers.values())]
    if len(lost) > 2:
        yield f"{named([run.name_of(row.peer) for row in lost])} are not taking part"
    else:
        yield from (f"{run.name_of(row.peer)} {CAUSES[row.state]}" for row in lost)


def describe_holdups(run: RunSummary) -> Iterator[str]:
    """Yield a sentence for each site that has held up the run by other things than training."""
    if (observer := run.observer) is None:
        return
    for (site, state), seconds in observer.holdups.most_common(MAX_SENTENCES):
        if seconds < MIN_WAIT:
            return
        name = run.name_of(site)
        why = f"for {name}, which {CAUSES[state].replace('is ', 'was ').replace('has ', 'had ')}"
        blamed = run.peers.get(name)
        if state == "silent" and blamed and blamed.holdups[observer.peer, state] >= MIN_WAIT:
            why = f"while {observer.label} and {name} had no contact"
        yield f"The run waited {duration(seconds)} {why}."

"""Everything that is written about a run, and every display of it (docs/adr/displays.md).

    history      folds a run's events and statistics into the model of a run; only it reads events
    view         draws that model in a terminal
    page         draws it as a page with plots
    comparison   compares the models of several runs

The modules beside these write and read run directories, whose files docs/reference/events.md
describes. Each line is written in one piece and not buffered, so that readers see it at once and a
crash does not lose it.
"""

from p2pfl_torrent.runlog.log_format import EVENTS, RunLogError
from p2pfl_torrent.runlog.log_reader import read_events, read_samples, read_statistics
from p2pfl_torrent.runlog.log_writer import RunLogWriter

__all__ = [
    "EVENTS",
    "RunLogError",
    "RunLogWriter",
    "read_events",
    "read_samples",
    "read_statistics",
]

"""``p2pfl-torrent watch``: shows a running peer or fleet by reading its run directory."""

import time
from argparse import Namespace
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from rich.console import Console
from rich.live import Live
from rich.text import Text

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.runlog.fleet_files import (
    find_named,
    find_run,
    is_run,
    launcher_pid,
)
from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.run_reader import RunReader, new_history
from p2pfl_torrent.runlog.view.display import Display, create_console

INTERVAL = 0.25  # seconds between two reads; the live view is redrawn about as often


class WatchError(P2PFLError):
    """The run stopped without being ended; the text says how to clean up."""


def run(arguments: Namespace) -> int:
    """Show a run until it ends."""
    console = create_console(plain=arguments.plain)
    path = Path(arguments.run)
    if path.is_dir() and not (is_run(path) or is_run(find_named(arguments.run))):
        with _shown_meanwhile(console, f"Waiting for a site's logs in {path}"):
            while path.is_dir() and not is_run(path):
                time.sleep(INTERVAL)
    directory = find_run(arguments.run).absolute()
    display, reader = create_view(directory, console)
    try:
        _follow(reader, display, directory)
    except KeyboardInterrupt:
        console.print(f"The run goes on; its logs are in {directory}", markup=False, soft_wrap=True)
        raise
    return 0


def _shown_meanwhile(console: Console, text: str) -> AbstractContextManager[object]:
    """Show a line during a block. A terminal loses it afterwards, and a file keeps it."""
    if console.is_terminal and not console.is_dumb_terminal:
        return Live(Text(text), console=console, transient=True)
    console.print(text, markup=False, soft_wrap=True)
    return nullcontext()


def create_view(directory: Path, console: Console) -> tuple[Display, RunReader]:
    """Return a display for a run, and the reader of its logs."""
    run = new_history(directory, LiveRun)
    return Display(run, console), RunReader(directory, run)


def _follow(reader: RunReader, display: Display, directory: Path) -> None:
    """Show a run until it ends.

    Raises:
        WatchError: the fleet's launcher is gone, and the fleet was not ended.
    """
    state = display.run
    with display:
        while True:
            # Check this before reading the log: a launcher that ends properly logs the end while
            # it still holds the run directory.
            is_abandoned = state.is_fleet and launcher_pid(directory) is None
            if not state.is_fleet:
                reader.add_new_peers()
            display.catch_up(reader)
            if _ended(state):
                return
            if is_abandoned:
                break
            time.sleep(INTERVAL)
    raise WatchError(
        f"{state.name} stopped without being ended properly. To remove what is left of it, run "
        f"`python -m testnet down {directory.name}`."
    )


def _ended(state: LiveRun) -> bool:
    if state.is_fleet:
        return state.has_ended
    peers = state.peers.values()
    # While all are silent, they may only be suspended or about to be started again.
    return all(peer.has_ended for peer in peers) and any(peer.phase != "silent" for peer in peers)

"""``p2pfl-torrent watch``: shows a running peer or fleet by reading its run directory."""

from __future__ import annotations

import time
from argparse import Namespace
from pathlib import Path

from rich.console import Console

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.runlog.fleet_files import (
    FLEET,
    find_named,
    find_run,
    is_run,
    launcher_pid,
    read_run,
)
from p2pfl_torrent.runlog.view.display import Display, create_console
from p2pfl_torrent.runlog.view.fleet_state import FleetState
from p2pfl_torrent.runlog.view.follower import RunFollower
from p2pfl_torrent.runlog.view.swarm_state import SwarmState

INTERVAL = 0.25  # seconds between two reads; the live view is redrawn about as often


class WatchError(P2PFLError):
    """The run stopped without being ended; the text says how to clean up."""


def run(arguments: Namespace) -> int:
    """Show a run until it ends."""
    console = create_console(plain=arguments.plain)
    path = Path(arguments.run)
    if path.is_dir() and not (is_run(path) or is_run(find_named(arguments.run))):
        console.print(f"Waiting for a site's logs in {path}", markup=False, soft_wrap=True)
        while path.is_dir() and not is_run(path):
            time.sleep(INTERVAL)
    directory = find_run(arguments.run).absolute()
    display, follower = create_view(directory, console)
    try:
        _follow(follower, display, directory)
    except KeyboardInterrupt:
        console.print(f"The run goes on; its logs are in {directory}", markup=False, soft_wrap=True)
        raise
    return 0


def create_view(directory: Path, console: Console) -> tuple[Display, RunFollower]:
    """Return a display for a run, and the follower that updates it from the logs."""
    fleet = read_run(directory)
    about = fleet.name, fleet.topology, fleet.rounds
    state: SwarmState
    if (directory / FLEET).exists():
        state = FleetState(*about, fleet.seats)
    else:
        state = SwarmState(*about, [seat.label for seat in fleet.seats])
    display = Display(state, console)
    is_fleet = isinstance(state, FleetState)
    return display, RunFollower(directory, fleet, display, renames_peers=not is_fleet)


def _follow(follower: RunFollower, display: Display, directory: Path) -> None:
    """Show a run until it ends.

    Raises:
        WatchError: the fleet's launcher is gone, and the fleet was not ended.
    """
    state = display.swarm
    with display:
        while True:
            # Check this before reading the log: a launcher that ends properly logs the end while
            # it still holds the run directory.
            is_abandoned = isinstance(state, FleetState) and launcher_pid(directory) is None
            if not isinstance(state, FleetState):
                follower.add_new_peers()
            follower.show_new()
            if _ended(state):
                return
            if is_abandoned:
                break
            time.sleep(INTERVAL)
    raise WatchError(
        f"{state.name} stopped without being ended properly. To remove what is left of it, run "
        f"`python -m testnet down {directory.name}`."
    )


def _ended(state: SwarmState) -> bool:
    if isinstance(state, FleetState):
        return state.has_ended
    peers = state.peers.values()
    # While all are silent, they may only be suspended or about to be started again.
    return all(peer.has_ended for peer in peers) and any(peer.phase != "silent" for peer in peers)

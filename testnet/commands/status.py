"""``python -m testnet status``: lists the runs, or shows the state of one."""

from argparse import Namespace
from datetime import UTC, datetime

from rich.console import Console
from rich.table import Table

from p2pfl_torrent.runlog.fleet_files import read_fleet, runs_root
from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.run_reader import RunReader
from p2pfl_torrent.runlog.view.display import Display, create_console
from p2pfl_torrent.runlog.view.frame import final_frame
from testnet.runs import run_directory
from testnet.runs.run_directory import RunDir
from testnet.runs.run_status import read_run_status


def run(arguments: Namespace) -> int:
    """Print a table of all runs, or the current view of one."""
    console = create_console()
    if arguments.name is None:
        return _print_all(console)
    return _print_one(run_directory.find(arguments.name), console)


def _print_all(console: Console) -> int:
    found = run_directory.runs()
    if not found:
        console.print(f"There are no runs in {runs_root()}", markup=False, soft_wrap=True)
        return 0
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim")
    for name in ("run", "back end", "state", "peers", "begun"):
        table.add_column(name, no_wrap=True)
    for each in found:
        table.add_row(each.name, *_row(each))
    console.print(table)
    return 0


def _row(run: RunDir) -> list[str]:
    life = read_run_status(run)
    if life is None:
        return ["", "never started", "", ""]
    begun = datetime.fromtimestamp(run.plan.stat().st_mtime, UTC)
    words = life.words + (f" (process {life.launcher})" if life.launcher else "")
    return [
        life.backend,
        words,
        f"{len(life.alive)}/{life.peers}",
        f"{begun:%Y-%m-%d %H:%M:%S} UTC",
    ]


def _print_one(run: RunDir, console: Console) -> int:
    life, fleet = read_run_status(run), read_fleet(run.path)
    if life is None or fleet is None:
        console.print(f"{run.name}: was never started", markup=False)
        return 0
    console.print(
        f"{run.name}: {life.words} on {life.backend}, {len(life.alive)} of {life.peers} peers alive"
        f", in {run.path}",
        markup=False, soft_wrap=True,
    )  # fmt: skip
    state = LiveRun(fleet.name, fleet.topology, fleet.rounds, fleet.seats, is_fleet=True)
    quiet = Console(quiet=True)
    Display(state, quiet).catch_up(RunReader(run.path, state))
    for label, peer in state.peers.items():
        if label not in life.alive and not peer.has_ended:
            peer.phase = "gone"
    console.print(final_frame(state, console.width))
    return 0

"""``python -m testnet logs``: prints what the launcher or a node of a run has logged."""

import time
from argparse import Namespace
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime

from p2pfl_torrent.runlog.fleet_files import FleetEventTail
from p2pfl_torrent.runlog.history.fleet import FleetEvent
from p2pfl_torrent.runlog.log_reader import LineTail
from p2pfl_torrent.wording import escape_controls
from testnet.backends import BOOTSTRAP
from testnet.runs import run_directory
from testnet.runs.run_directory import RunDir, RunError

INTERVAL = 0.25  # seconds between two checks for new lines


def run(arguments: Namespace) -> int:
    """Print the log; with ``--follow``, continue until the run has ended."""
    found = run_directory.find(arguments.name)
    new_lines = _events(found) if arguments.peer is None else _node_log(found, arguments.peer)
    while True:
        is_over = found.ended() or not arguments.follow  # before reading, to miss no last line
        for line in next(new_lines):
            print(line, flush=True)
        if is_over:
            return 0
        time.sleep(INTERVAL)


def _events(run: RunDir) -> Iterator[list[str]]:
    """Yield again and again what the launcher did since, and which faults were applied, by time."""
    tails = [FleetEventTail(run.event_log), FleetEventTail(run.fault_log)]
    while True:
        events = sorted((e for tail in tails for e in tail.poll()), key=lambda event: event.t)
        yield [_line(event) for event in events if event.text]


def _line(note: FleetEvent) -> str:
    when = datetime.fromtimestamp(note.t, UTC).isoformat(" ", "milliseconds")
    return f"{when[:-6]} {escape_controls(note.text)}"


def _node_log(run: RunDir, node: str) -> Iterator[Iterable[str]]:
    """Yield again and again what a node has printed since."""
    nodes = [BOOTSTRAP, *(peer.name for peer in run.read_plan().peers)]
    name = f"peer-{node}" if node.isdigit() else node
    if name not in nodes:
        raise RunError(f"Run {run.name} has no {node!r}: it has {BOOTSTRAP} and {nodes[1]} to "
                       f"{nodes[-1]}.")  # fmt: skip
    tail = LineTail(run.log(name))
    while True:
        yield (line.decode(errors="replace") for _, line in tail.poll())

"""Draws the pictures of the live view in ``docs/pictures/`` from a running swarm.

python scripts/view_pictures.py                        # runs a demo: view.svg and view-wide.svg
python scripts/view_pictures.py --run DIR --name NAME  # draws another running swarm

It draws one moment of round 3 or later in which a peer is exchanging updates.
"""

from __future__ import annotations

import io
import re
import subprocess
import sys
import tempfile
import time
from argparse import ArgumentParser
from collections.abc import Callable
from pathlib import Path

from rich.console import Console

from p2pfl_torrent.cli.commands.watch_command import create_view
from p2pfl_torrent.progress.frame import live_frame
from p2pfl_torrent.progress.swarm_state import SwarmState

PICTURES = Path(__file__).resolve().parent.parent / "docs" / "pictures"
FONTS = "DejaVu Sans Mono, Menlo, Consolas, monospace"
ROUND = 3  # first round to draw; earlier ones have no curves
PATIENCE = 900.0  # seconds


def main() -> int:
    """Draw the pictures; 1 if the run ended too early."""
    parser = ArgumentParser(description="Draw the live view of a run.")
    parser.add_argument("--run", type=Path, help="directory of a running swarm (a new demo)")
    parser.add_argument("--name", default="view", help="name of the picture, without .svg")
    parser.add_argument("--peers", type=int, default=4, help="number of peers in the demo")
    parser.add_argument("--mode", default="auto", help="federate.mode of the demo")
    arguments = parser.parse_args()
    if arguments.run is not None:
        return draw(arguments.run, arguments.name, 1, lambda: True)
    with tempfile.TemporaryDirectory() as temporary:
        run = Path(temporary) / "demo"
        command = [sys.executable, "-m", "p2pfl_torrent", "demo", "--peers", str(arguments.peers)]
        command += ["--mode", arguments.mode, "--run-dir", str(run)]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as demo:
            try:
                return draw(run, arguments.name, arguments.peers, lambda: demo.poll() is None)
            finally:
                demo.terminate()


def draw(run: Path, name: str, peers: int, runs: Callable[[], bool]) -> int:
    """Follow a run until it is interesting enough, and draw it."""
    deadline = time.monotonic() + PATIENCE
    while len(list(run.glob("**/events.jsonl"))) < peers:
        if not runs() or time.monotonic() > deadline:
            print("The run ended before there was anything to draw.", file=sys.stderr)
            return 1
        time.sleep(0.1)
    display, follower = create_view(run, Console(quiet=True))
    swarm = display.swarm
    while not is_interesting(swarm):
        if not runs() or time.monotonic() > deadline:
            print("The run ended before there was anything to draw.", file=sys.stderr)
            return 1
        time.sleep(0.1)
        follower.poll()
    save(swarm, 80, 24, PICTURES / f"{name}.svg")
    save(swarm, 200, 50, PICTURES / f"{name}-wide.svg")
    return 0


def is_interesting(swarm: SwarmState) -> bool:
    """Whether there are curves, and a peer is in the middle of an exchange."""
    return swarm.round >= ROUND and any(
        peer.shown_phase == "exchanging" and peer.snapshot and 0 < peer.snapshot.completeness < 1
        for peer in swarm.peers.values()
    )


def save(swarm: SwarmState, width: int, height: int, path: Path) -> None:
    """Write the view as an SVG that needs no files from the network."""
    console = Console(width=width, record=True, file=io.StringIO())
    console.print(live_frame(swarm, width, height))
    svg = console.export_svg(title="p2pfl-torrent", unique_id="view")
    svg = re.sub(r"@font-face \{.*?\}\s*", "", svg, flags=re.DOTALL)
    path.write_text(svg.replace("Fira Code, monospace", FONTS), encoding="utf-8")
    print(f"{path.name}: {len(svg) / 1000:.0f} kB")


if __name__ == "__main__":
    sys.exit(main())

"""Draws the pictures of the live view and of the report in ``docs/pictures/``.

python scripts/view_pictures.py                        # view.svg, view-wide.svg and report.png
python scripts/view_pictures.py --run DIR --name NAME  # the view of another running swarm
python scripts/view_pictures.py --run DIR --ring       # ring.svg, of the tutorial's running ring
python scripts/view_pictures.py --run DIR --site       # site.svg, of a site that waits for another

The first starts a fleet on slow links and virtual time, and needs chromium for the report.
The view shows a moment of round 4 or later in which the peers are exchanging updates.
"""

import io
import os
import re
import subprocess
import sys
import tempfile
import time
from argparse import ArgumentParser
from collections import deque
from collections.abc import Callable
from pathlib import Path

from PIL import Image
from rich.console import Console

from p2pfl_torrent.cli.commands.watch_command import create_view
from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.view.frame import live_frame
from p2pfl_torrent.statistics import FAULT_STATES

PICTURES = Path(__file__).resolve().parent.parent / "docs" / "pictures"
FONTS = "DejaVu Sans Mono, Menlo, Consolas, monospace"
ROUND = 4  # first round to draw; earlier ones have no curves
PATIENCE = 900.0  # seconds
REPORT_PIXELS = "1100,1500"

FLEET = """
name = "digits"
seed = 1
backend = "virtual"
topology = "full"
rounds = 6
deadline = "60 s"
devices = {office = 1, home = 2, phone = 2}
task = {recipe = "digits"}
swarm.federate = {mode = "auto"}

# The model has only 0.1 MB, so links must be this slow for layers to pay off.
[profiles]
office = {like = "edge_server", up = "1 Mbit", down = "1 Mbit", delay = "20 ms"}
home = {like = "edge_server", up = "200 kbit", down = "600 kbit", delay = "20 ms"}
phone = {like = "edge_server", up = "100 kbit", down = "300 kbit", delay = "40 ms"}
"""


def main() -> int:
    """Draw the pictures; 1 if the run ended too early."""
    parser = ArgumentParser(description="Draw the live view of a run.")
    parser.add_argument("--run", type=Path, help="directory of a running swarm (a new fleet)")
    parser.add_argument("--name", default="view", help="name of the picture, without .svg")
    parser.add_argument("--ring", action="store_true", help="draw a chunk map before a deadline")
    parser.add_argument("--site", action="store_true", help="draw a wait for a site that is down")
    arguments = parser.parse_args()
    if arguments.ring or arguments.site:
        if arguments.run is None:
            parser.error("--ring and --site need --run")
        return draw_ring(arguments.run) if arguments.ring else draw_site(arguments.run)
    if arguments.run is not None:
        return draw(arguments.run, arguments.name, 1, lambda: True)
    with tempfile.TemporaryDirectory() as temporary:
        file, run = Path(temporary) / "digits.toml", Path(temporary) / "digits"
        file.write_text(FLEET, encoding="utf-8")
        command = [sys.executable, "-m", "testnet", "up", str(file), "--plain"]
        environment = {**os.environ, "P2PFL_TESTNET_RUNS": temporary}
        with subprocess.Popen(command, env=environment) as fleet:
            if draw(run, arguments.name, 1, lambda: fleet.poll() is None) or fleet.wait():
                fleet.terminate()
                return 1
        draw_report(run)
    return 0


def draw_report(run: Path) -> None:
    """Write the report of a finished run, and save the top of its page as ``report.png``."""
    subprocess.run([sys.executable, "-m", "p2pfl_torrent", "report", str(run)], check=True)
    browser = ["chromium", "--headless", "--hide-scrollbars", f"--user-data-dir={run / 'browser'}"]
    if os.geteuid() == 0:
        browser.append("--no-sandbox")  # chromium refuses root otherwise
    picture = PICTURES / "report.png"
    options = [f"--window-size={REPORT_PIXELS}", f"--screenshot={picture}"]
    page = (run / "report" / "report.html").as_uri()
    subprocess.run([*browser, *options, page], check=True, capture_output=True)
    Image.open(picture).convert("RGB").quantize().save(picture, optimize=True)  # a third the size


def draw(run: Path, name: str, peers: int, runs: Callable[[], bool]) -> int:
    """Follow a run until it is interesting enough, and draw it."""
    swarm = follow(run, peers, runs, is_interesting)
    if swarm is None:
        return 1
    save(swarm, 80, 24, PICTURES / f"{name}.svg")
    save(swarm, 200, 50, PICTURES / f"{name}-wide.svg")
    return 0


def draw_ring(run: Path) -> int:
    """Draw the fleet of docs/tutorials/embed-a-peer.md shortly before a deadline."""
    swarm = follow(run, 4, lambda: True, is_near_deadline)
    if swarm is None:
        return 1
    save(swarm, 100, 22, PICTURES / "ring.svg")
    return 0


def draw_site(run: Path) -> int:
    """Draw the view of a single site, once it waits for a site that is down."""
    swarm = follow(run, 1, lambda: True, waits_for_lost_site)
    if swarm is None:
        return 1
    folder = f"{run.absolute().parent}{os.sep}"  # the picture should show no path of this machine
    swarm.latest_lines = deque(line.replace(folder, "") for line in swarm.latest_lines)
    save(swarm, 80, 24, PICTURES / "site.svg")
    return 0


def waits_for_lost_site(swarm: LiveRun) -> bool:
    """Whether the table of sites shows such a wait."""
    rows = table.rows if swarm.lacks_logs and (table := swarm.site_table()) else ()
    return any(row.is_awaited and row.state in FAULT_STATES for row in rows)


def follow(
    run: Path, peers: int, runs: Callable[[], bool], is_ready: Callable[[LiveRun], bool]
) -> LiveRun | None:
    """Return the state of a run once it is ready to be drawn; None if the run ends before."""
    deadline = time.monotonic() + PATIENCE
    while len(list(run.glob("**/events.jsonl"))) < peers:
        if not runs() or time.monotonic() > deadline:
            print("The run ended before there was anything to draw.", file=sys.stderr)
            return None
        time.sleep(0.1)
    display, reader = create_view(run, Console(quiet=True))
    swarm = display.run
    while not is_ready(swarm):
        if not runs() or time.monotonic() > deadline:
            print("The run ended before there was anything to draw.", file=sys.stderr)
            return None
        time.sleep(0.1)
        display.catch_up(reader)
    return swarm


def is_near_deadline(swarm: LiveRun) -> bool:
    """Whether a peer's exchange ends within three seconds."""
    times = [peer.snapshot.deadline_in for peer in swarm.peers.values() if peer.snapshot]
    return any(seconds is not None and seconds < 3 for seconds in times)


def is_interesting(swarm: LiveRun) -> bool:
    """Whether there are curves, and most peers are in the middle of an exchange."""
    midway = [
        peer
        for peer in swarm.peers.values()
        if peer.shown_phase == "exchanging" and peer.snapshot and peer.snapshot.round >= ROUND
        and 0.2 < peer.snapshot.exchange_share < 1
    ]  # fmt: skip
    return 2 * len(midway) > len(swarm.peers)


def save(swarm: LiveRun, width: int, height: int, path: Path) -> None:
    """Write the view as an SVG that needs no files from the network."""
    console = Console(width=width, record=True, file=io.StringIO())
    console.print(live_frame(swarm, width, height))
    svg = console.export_svg(title="p2pfl-torrent", unique_id="view")
    svg = re.sub(r"@font-face \{.*?\}\s*", "", svg, flags=re.DOTALL)
    path.write_text(svg.replace("Fira Code, monospace", FONTS), encoding="utf-8")
    print(f"{path.name}: {len(svg) / 1000:.0f} kB")


if __name__ == "__main__":
    sys.exit(main())

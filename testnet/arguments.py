"""The options of the command line. Imports nothing heavy, so that help appears at once.

Each command has a function here and a module in ``testnet/commands`` with
``run(arguments) -> int``.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from p2pfl_torrent.cli.argument_parser import CommandParser
from testnet.faults.fault_actions import KEYS

ACTIONS = (*KEYS, "clear")
FLEETS = Path(__file__).resolve().parent / "fleets"

EXAMPLES = """\
examples:
  python -m testnet plan mixed --clients 20 --gpus 2
  python -m testnet up mixed
  python -m testnet status
  python -m testnet fault partition peer-1..5 peer-6..10 --for 30
  python -m testnet down --all
  python -m testnet image build
  python -m testnet render kubernetes mixed --out fleet
"""


def parse(argv: Sequence[str] | None) -> argparse.Namespace:
    """Parse one command. Raises SystemExit after printing help, or with code 2 for a mistake."""
    return _parser().parse(argv)


def _parser() -> CommandParser:
    parser = CommandParser(
        prog="python -m testnet",
        description="Fleets of peers with the links, limits and faults of real devices.",
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    _plan(commands)
    _up(commands)
    _status(commands)
    _logs(commands)
    _fault(commands)
    _down(commands)
    _image(commands)
    _render(commands)
    return parser


def _command(commands: Any, name: str, summary: str, example: str) -> argparse.ArgumentParser:
    command: argparse.ArgumentParser = commands.add_parser(
        name,
        help=summary,
        description=f"{summary[0].upper()}{summary[1:]}.",
        epilog=f"example:\n  python -m testnet {example}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    command.add_argument("--debug", action="store_true", help="show the traceback of an error")
    return command


def _fleet(command: argparse.ArgumentParser, *, backend: bool = True) -> None:
    """Add the fleet's file and the options that override it; see ``testnet.from_arguments``."""
    add = command.add_argument
    ours = ", ".join(sorted(path.stem for path in FLEETS.glob("*.toml")))
    add("fleet", type=_fleet_file, metavar="FLEET", help=f"a TOML file, or one of: {ours}")
    add("--name", metavar="NAME", help="name of the run (default: the fleet's)")
    add("--clients", type=int, metavar="N", help="number of peers; devices keep their shares")
    add("--rounds", type=int, metavar="R", help="number of rounds")
    add("--topology", metavar="T", help="mesh, star, ring, tree, full, groups or custom")
    if backend:
        add("--backend", metavar="B", help="netns, docker, process or ray (default: the best here)")


def _fleet_file(text: str) -> Path:
    """Return the path of a file, or of a fleet that comes with the package, given by its name."""
    path, ours = Path(text), FLEETS / f"{text}.toml"
    return ours if path.name == text and not path.exists() and ours.exists() else path


def _plan(commands: Any) -> None:
    command = _command(
        commands, "plan", "print what a fleet would start, and what this machine cannot provide",
        "plan mixed --clients 20 --topology ring",
    )  # fmt: skip
    _fleet(command)
    add = command.add_argument
    add("--gpus", type=int, metavar="N", help="plan as if this machine had N GPUs")
    add("--json", metavar="FILE", help="write the plan as JSON; - is standard output")


def _up(commands: Any) -> None:
    command = _command(
        commands, "up", "start a fleet, show its progress, and remove it when it has finished",
        "up mixed",
    )  # fmt: skip
    _fleet(command)
    add = command.add_argument
    add("--yes", action="store_true", help="build a missing image without asking")
    add("--detach", action="store_true", help="return once the peers are started")
    add("--keep", action="store_true", help="leave everything in place until `down` removes it")
    add("--plain", action="store_true", help="print lines instead of a live view")
    add("--json", metavar="FILE", help="write the summary as JSON; - is standard output")
    add("--detached", action="store_true", help=argparse.SUPPRESS)


def _status(commands: Any) -> None:
    command = _command(
        commands, "status", "list the runs, or show the state of one", "status mixed"
    )
    command.add_argument("name", nargs="?", metavar="NAME", help="name of the run (default: all)")


def _logs(commands: Any) -> None:
    command = _command(
        commands, "logs", "print what happened to a run, or what one of its peers printed",
        "logs mixed peer-3 --follow",
    )  # fmt: skip
    add = command.add_argument
    add("name", metavar="NAME", help="name of the run")
    add("peer", nargs="?", metavar="PEER", help="for example peer-3, or bootstrap")
    add("--follow", action="store_true", help="continue until the run has ended")


def _fault(commands: Any) -> None:
    command = _command(
        commands, "fault", "apply a fault to a running fleet",
        "fault partition peer-1..5 peer-6..10 --for 30",
    )  # fmt: skip
    add = command.add_argument
    add("action", choices=ACTIONS, metavar="ACTION",
            help=f"one of {', '.join(KEYS)}; clear ends active faults")  # fmt: skip
    add("peers", nargs="?", metavar="PEERS",
            help="peer-3, peer-1..5, a device, all, or several of these with commas")  # fmt: skip
    add("others", nargs="?", metavar="OTHERS", help="other side of a partition (all others)")
    add("--run", metavar="NAME", help="name of the run (default: the only active one)")
    seconds = [
        ("--for", "for", "duration (default: until `clear`)"),
        ("--after", "after", "restart: seconds until the peer starts again (5)"),
        ("--over", "over", "battery_drain: seconds until the battery is empty"),
        ("--seconds", "seconds", "clock_skew: offset of the clock"),
        ("--on", "on", "intermittent: mean seconds with a connection"),
        ("--off", "off", "intermittent: mean seconds without one"),
        ("--period", "period", "bandwidth_swings: seconds between two changes"),
    ]
    for option, name, what in seconds:
        add(option, dest=name, type=float, metavar="S", help=what)
    add("--factor", type=float, metavar="F", help="slow_link: factor of the planned rates")
    add("--loss", type=float, metavar="L", help="lossy_link: share of packets lost, 0 to 1")
    add("--cpus", type=float, metavar="C", help="cpu_throttle: maximum number of cores")
    add("--range", type=float, nargs=2, metavar=("LOW", "HIGH"),
            help="bandwidth_swings: lowest and highest factor of the planned rates")  # fmt: skip
    add("--share", type=float, metavar="X", help="apply it to this share of the peers, at random")


def _down(commands: Any) -> None:
    what = "remove a run, even if its launcher was killed"
    command = _command(commands, "down", what, "down mixed")
    command.add_argument("name", nargs="?", metavar="NAME", help="name of the run")
    command.add_argument("--all", action="store_true", help="remove all runs")


def _image(commands: Any) -> None:
    command = _command(
        commands, "image", "build the image for peers in containers", "image build --yes"
    )
    add = command.add_argument
    add("action", choices=("build", "context"), metavar="ACTION",
            help="build; or context: print a tar file for `docker build -`")  # fmt: skip
    add("--base", default="", metavar="IMAGE", help="has Python 3.10 to 3.13 (python:3.11-slim)")
    add(
        "--wheelhouse", type=Path, metavar="DIR", help="install from the wheels in this folder only"
    )
    add("--cuda", action="store_true", help="install torch with CUDA")
    add("--yes", action="store_true", help="build without asking")


def _render(commands: Any) -> None:
    command = _command(
        commands, "render", "write files with which Docker Compose or Kubernetes runs a fleet",
        "render compose mixed --out fleet",
    )  # fmt: skip
    add = command.add_argument
    add("engine", choices=("compose", "kubernetes"), metavar="ENGINE", help="compose, kubernetes")
    _fleet(command, backend=False)
    add("--out", type=Path, required=True, metavar="DIR", help="folder to write to")
    add("--image", default="", metavar="IMAGE", help="for the peers (default: from `image build`)")
    add("--link-image", default="", metavar="IMAGE",
            help="with tc and ip, to shape links; without it links are not shaped")  # fmt: skip
    add("--gpus", type=int, default=0, metavar="N", help="GPUs of each machine (0)")

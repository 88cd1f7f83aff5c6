"""The options of the command line. Imports nothing heavy, so that help appears at once.

Each command has a function here and a module in ``testnet/commands`` with
``run(arguments) -> int``.
"""

import argparse
import re
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NoReturn

from p2pfl_torrent.cli.argument_parser import CommandParser
from p2pfl_torrent.cli.arguments import model_size
from testnet.faults.fault_actions import KEYS

ACTIONS = (*KEYS, "clear")
MAX_SEEDS = 1000
FLEETS = Path(__file__).resolve().parent / "fleets"

EXAMPLES = """\
examples:
  python -m testnet plan mixed --peers 20 --gpus 2
  python -m testnet up mixed
  python -m testnet up mixed train.py swarm.yaml
  python -m testnet sweep mixed train.py swarm.yaml --vary chunk.compression=none,int8
  python -m testnet status
  python -m testnet fault partition peer-1..5 peer-6..10 --for 30
  python -m testnet down --all
  python -m testnet image build
  python -m testnet render kubernetes mixed --out fleet
"""


def parse(argv: Sequence[str] | None) -> argparse.Namespace:
    """Parse one command. Raises SystemExit after printing help, or with code 2 for a mistake."""
    words = sys.argv[1:] if argv is None else list(argv)
    takes_program = words[:1] in (["plan"], ["up"], ["sweep"], ["render"])
    end = words.index("--") if takes_program and "--" in words else len(words)
    arguments = _parser().parse(words[:end])
    arguments.words, arguments.program_arguments = words[:end], words[end + 1 :]
    return arguments


def command_of(arguments: argparse.Namespace) -> str:
    """Return a command line without the options by which the testnet starts its own processes."""
    words = [word for word in arguments.words if word != "--detached"]
    if "--only" in words:
        del words[words.index("--only") :]
    if arguments.program_arguments:
        words += ["--", *arguments.program_arguments]
    return f"python -m testnet {shlex.join(words)}"


class _Parser(CommandParser):
    """Accepts options between the files of a fleet, which argparse does not."""

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        found, rest = super().parse_known_args(args, namespace)
        if hasattr(found, "files") and not any(word.startswith("-") for word in rest):
            found.files, rest = [*found.files, *rest], []
        return found, rest

    def error(self, message: str) -> NoReturn:
        is_unknown = message.startswith("there is no option") and "did you mean" not in message
        if is_unknown and "--data" in self._option_string_actions:
            message += " (write a program's own options after --)"
        super().error(message)


def _parser() -> CommandParser:
    parser = _Parser(
        prog="python -m testnet",
        description="Fleets of peers with the links, limits and faults of real devices.",
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    _plan(commands)
    _up(commands)
    _sweep(commands)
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
    add("files", nargs="*", default=[], metavar="FILE",
        help="your program and the swarm's YAML files; its other arguments follow -- "
        "(default: the fleet's recipe)")  # fmt: skip
    add("--config", action="append", default=[], metavar="FILE",
        help="a swarm's YAML file that is not passed to your program; repeatable")  # fmt: skip
    add("--name", metavar="NAME", help="name of the run (default: the fleet's)")
    add("--peers", "--clients", dest="clients", type=int, metavar="N",
        help="number of peers; devices keep their shares")  # fmt: skip
    add("--rounds", type=int, metavar="R", help="number of rounds")
    add(
        "--topology",
        metavar="T",
        help="mesh, star, ring, tree, full, groups, custom, or a name that the program registers",
    )
    add("--seed", type=int, metavar="S", help="seed of the fleet, and swarm.seed")
    add("--set", dest="settings", type=_setting, action="append", default=[], metavar="KEY=VALUE",
        help="set a key of the configuration or of the fleet; repeatable")  # fmt: skip
    add("--data", metavar="DIR", help="the peers' data; {part} stands for a peer's number")
    _package(command)
    if backend:
        add("--backend", metavar="B",
            help="netns, docker, process, ray or virtual (default: the best here)")  # fmt: skip
        add("--rehearsal-keys", action="store_true",
            help="give a virtual fleet your keys, and so the graphs of real fleets")  # fmt: skip


def _package(command: argparse.ArgumentParser) -> None:
    command.add_argument("--package", dest="packages", action="append", default=[], metavar="NAME",
        help="a package that your program needs; repeatable")  # fmt: skip


def _launch(command: argparse.ArgumentParser) -> None:
    """Add the options of the commands that start a fleet."""
    add = command.add_argument
    add("--yes", action="store_true", help="build a missing image without asking")
    add("--skip-link-check", action="store_true", help="start without measuring the links")
    add("--start-timeout", metavar="S", help="seconds within which your program must join (300)")
    add("--plain", action="store_true", help="print lines instead of a live view")


def _setting(text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    if not equals or not key.strip():
        raise argparse.ArgumentTypeError("write a key and its value, as in chunk.compression=int8")
    return key.strip(), value.strip()


def _variation(text: str) -> tuple[str, list[str]]:
    key, listed = _setting(text)
    values = [value.strip() for value in re.split(r",(?![^\[]*\])", listed)]  # not inside a list
    if not all(values):
        raise argparse.ArgumentTypeError("a value is empty: write chunk.compression=none,int8")
    return key, values


def _seed_count(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= MAX_SEEDS:
        raise argparse.ArgumentTypeError(f"give the number of seeds, from 1 to {MAX_SEEDS}")
    return int(text)


def _job_count(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError("give the number of runs at a time, such as your cores")
    return int(text)


def _fleet_file(text: str) -> Path:
    """Return the path of a file, or of a fleet that comes with the package, given by its name."""
    if text.endswith((".py", ".yaml", ".yml")):
        raise argparse.ArgumentTypeError(f"name a fleet first, as in `mixed {text}`")
    path, ours = Path(text), FLEETS / f"{text}.toml"
    return ours if path.name == text and not path.is_file() and ours.exists() else path


def _plan(commands: Any) -> None:
    command = _command(
        commands, "plan", "print what a fleet would start, and what this machine cannot provide",
        "plan mixed --peers 20 --topology ring",
    )  # fmt: skip
    _fleet(command)
    add = command.add_argument
    add("--gpus", type=int, metavar="N", help="plan as if this machine had N GPUs")
    add("--model-size", type=model_size, metavar="MB",
        help="size of the weights in MB, to check the links against a deadline")  # fmt: skip
    add("--json", metavar="FILE", help="write the plan as JSON; - is standard output")


def _up(commands: Any) -> None:
    command = _command(
        commands, "up", "start a fleet, show its progress, and remove it when it has finished",
        "up mixed train.py swarm.yaml --data 'sites/{part}' -- --epochs 2",
    )  # fmt: skip
    _fleet(command)
    _launch(command)
    add = command.add_argument
    add("--detach", action="store_true", help="return once the peers are started")
    add("--keep", action="store_true", help="leave everything in place until `down` removes it")
    add("--json", metavar="FILE", help="write the summary as JSON; - is standard output")
    add("--detached", action="store_true", help=argparse.SUPPRESS)


def _sweep(commands: Any) -> None:
    command = _command(
        commands, "sweep", "run a fleet with several values and seeds, or continue doing so",
        "sweep mixed train.py swarm.yaml --vary chunk.compression=none,progressive --seeds 3",
    )  # fmt: skip
    _fleet(command)
    _launch(command)
    add = command.add_argument
    add("--vary", dest="varied", type=_variation, action="append", default=[], metavar="KEY=A,B",
        help="values of a key, or of a {KEY} after --; several give all combinations")  # fmt: skip
    add("--seeds", type=_seed_count, default=3, metavar="N",
        help="number of seeds, counted from --seed or from 1 (3)")  # fmt: skip
    add("--jobs", type=_job_count, metavar="N",
        help="run N virtual fleets at a time; with RAY_ADDRESS, on that cluster")  # fmt: skip
    add("--only", metavar="RUN", help=argparse.SUPPRESS)
    add("--alone", action="store_true", help="also train each site alone, to compare by site")
    add("--pooled", metavar="DIR",
        help="as --alone, and also train on all sites' data, which is in DIR")  # fmt: skip
    add("--server", nargs="?", const="", metavar="DEVICE",
        help="also compute central FedAvg, on this device's link or the best one")  # fmt: skip
    add("--report", action="store_true",
        help="then compare the runs, on a page in the folder comparison")  # fmt: skip
    add("--target", dest="targets", action="append", default=[], metavar="SCORE=VALUE",
        help="as --report, with rounds, time and bytes to a score like accuracy=0.9")  # fmt: skip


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
    add("--base", default="", metavar="IMAGE", help="has Python 3.14 or 3.15 (python:3.14-slim)")
    add(
        "--wheelhouse", type=Path, metavar="DIR", help="install from the wheels in this folder only"
    )
    _package(command)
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

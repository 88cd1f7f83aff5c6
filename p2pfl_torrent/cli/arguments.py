"""Defines the commands and their options. Imports nothing slow, so that ``--help`` is instant."""

import argparse
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from p2pfl_torrent import __version__
from p2pfl_torrent.cli.argument_parser import CommandParser
from p2pfl_torrent.core.errors import quoted
from p2pfl_torrent.core.parsing.quantities import RATE, SIZE, TIME, parse_quantity
from p2pfl_torrent.core.parsing.user_input import parse_float, parse_int, restore_address
from p2pfl_torrent.core.run_length import UNLIMITED, UNLIMITED_ROUNDS
from p2pfl_torrent.core.terms.topology_names import BUILT_IN
from p2pfl_torrent.learning.demo.recipes import RECIPES

MODES = ("auto", "swarm", "reduce", "independent", "neighbour", "fragment")
MAX_MEMBERS = 1024  # of a swarm; as in core.membership, whose imports would slow down --help
MAX_DEMO_PEERS = 500  # processes of a demo
WEEK_SECONDS, CENTURY_DAYS = 604_800, 36_500  # in seconds, in days
MAX_MODEL_MB, MAX_MBITS = 1e7, 1e6  # in MB, in Mbit/s: above any real model and link
MIN_SLOW_LINK = 0.032  # Mbit/s; with less, the messages beside the chunks fill the link
UNITS = {"seconds": (TIME, "s"), "days": (TIME, "d"), "MB": (SIZE, "MB"), "Mbit/s": (RATE, "Mbit")}
SHELLS = ("bash", "zsh", "fish")

TASKS = {
    "try it on this machine": ("demo", "run"),
    "set up a swarm": ("init", "id", "invite", "topology", "next"),
    "take part": ("join", "bootstrap", "watch"),
    "get the results": ("report", "export", "verify"),
    "set up this machine": ("doctor", "completion"),
}
"""The headings under which ``--help`` lists the commands."""

EPILOG = """\
example:
  p2pfl-torrent demo --peers 6 --rounds 8 --topology mesh

to run your program on emulated links, behind NAT and with faults (Linux):
  python -m testnet --help

exit codes:
  0    success
  1    failure; one sentence on standard error says why and what to do
  2    wrong arguments
  130  ended by Ctrl-C or SIGTERM
"""


def parse_arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    """Parse the arguments of one command; SystemExit after help, or with 2 for a mistake."""
    return _parser().parse(list(map(restore_address, sys.argv[1:] if argv is None else argv)))


def _parser() -> CommandParser:
    parser = CommandParser(
        prog="p2pfl-torrent",
        description="Federated learning without a server: peers exchange model updates the way "
        "BitTorrent exchanges files.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action="version", version=f"p2pfl-torrent {__version__}")
    commands = parser.add_subparsers(
        dest="command", required=True, metavar="COMMAND", help="one of the commands below"
    )
    _init(commands)
    _demo(commands)
    _run(commands)
    _bootstrap(commands)
    _join(commands)
    _watch(commands)
    _topology(commands)
    _id(commands)
    _invite(commands)
    _next(commands)
    _report(commands)
    _export(commands)
    _verify(commands)
    _doctor(commands)
    _completion(commands)
    parser.epilog = "\n".join([*_list_by_task(commands.choices), EPILOG])
    return parser


def _list_by_task(commands: Mapping[str, argparse.ArgumentParser]) -> Iterator[str]:
    for task, names in TASKS.items():
        yield f"{task}:"
        yield from (f"  {name:12}{commands[name].description}" for name in names)
        yield ""


def _add_command(
    commands: Any, name: str, summary: str, example: str, *others: str
) -> argparse.ArgumentParser:
    """Add a command; ``others`` are aliases of its name."""
    command: argparse.ArgumentParser = commands.add_parser(
        name,
        aliases=others,
        description=f"{summary[0].upper()}{summary[1:]}.",
        epilog=f"example:\n  {example}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    command.add_argument("--debug", action="store_true", help="show the traceback of an error")
    return command


def _add_config_argument(command: argparse.ArgumentParser) -> None:
    command.add_argument("config", nargs="+", metavar="CONFIG",
        help="YAML file of the swarm; keys in a second file, such as a site's own, replace "
        "those in the first")  # fmt: skip


def _add_import_option(command: argparse.ArgumentParser) -> None:
    command.add_argument("--import", action="append", dest="imports", metavar="FILE",
        help="Python file to run first, which registers a topology, aggregator or importance "
        "method that the configuration names; repeatable")  # fmt: skip


def _add_json_option(command: argparse.ArgumentParser, what: str) -> None:
    command.add_argument(
        "--json", metavar="FILE", help=f"write {what} as JSON; - is standard output"
    )


def _add_link_options(command: argparse.ArgumentParser) -> None:
    """Add the options for checking whether ``bittorrent.timeout`` is long enough."""
    add = command.add_argument
    add("--model-size", type=model_size, metavar="MB",
        help="size of the weights in MB, to check the deadline "
        "(from the run directory's logs)")  # fmt: skip
    add("--rate", type=_positive_number("Mbit/s", MAX_MBITS), metavar="MBIT",
        help="Mbit/s of the slowest member's link, for the same check "
        "(from the run directory's logs)")  # fmt: skip


def _add_data_options(command: argparse.ArgumentParser, default: str) -> None:
    add = command.add_argument
    add("--recipe", metavar="NAME", choices=tuple(RECIPES),
        help=f"data set and training settings: {', '.join(RECIPES)} ({default})")  # fmt: skip
    add("--data", metavar="DIR", help="folder of the recipe's data files; digits needs none")
    add("--download", action="store_true", help="let torchvision download missing data")


def _add_round_options(command: argparse.ArgumentParser) -> None:
    add = command.add_argument
    add("--deadline", type=_positive_number("seconds", WEEK_SECONDS), metavar="SECONDS",
        help="time for a round's exchange, after which what has arrived is averaged")  # fmt: skip
    add("--importance", metavar="METHOD",
        help="how chunks are ranked, such as snip, as chunk.importance_method (auto)")  # fmt: skip


def _init(commands: Any) -> None:
    command = _add_command(
        commands, "init", "write a commented configuration and a train.py, after a few questions",
        "p2pfl-torrent init swarm.yaml --peers 3 --yes",
    )  # fmt: skip
    add = command.add_argument
    add("file", nargs="?", default="swarm.yaml", metavar="FILE",
        help="file to create; - is standard output (swarm.yaml)")  # fmt: skip
    add("--name", metavar="NAME", help="name of the swarm; give each study its own")
    add("--peers", type=whole_number(1, MAX_MEMBERS), metavar="N",
        help="number of members that round 1 waits for")  # fmt: skip
    add("--site", action="append", metavar="SITE",
        help="a member of a closed swarm, repeatable: NAME=PEERID@HOST:PORT; NAME=PEERID if "
        "nobody can dial it; NAME alone to rehearse on this machine")  # fmt: skip
    add("--sites", type=_number_of_sites, metavar="N",
        help="also write site-1.yaml to site-N.yaml, with each site's own keys")  # fmt: skip
    add("--authority", metavar="DIR",
        help="admit only peers invited with the key in DIR; it is created if needed")  # fmt: skip
    _add_consortium_options(command)
    add("--rounds", type=_rounds, metavar="R",
        help="number of rounds, or unlimited (as many as suit the program's steps)")  # fmt: skip
    add("--drift-correction", action="store_true",
        help="for sites with very different classes, as federate.drift_correction")  # fmt: skip
    add("--uplink", type=_megabits, metavar="MBIT",
        help="Mbit/s that this peer can send, as network.uplink")  # fmt: skip
    add("--mode", choices=MODES, help="who receives what, as federate.mode (auto)")
    add("--topology", choices=[name for name in BUILT_IN if name != "custom"],
        help="how the peers are connected")  # fmt: skip
    add("--recipe", metavar="NAME", choices=tuple(RECIPES),
        help=f"what `join` trains: {', '.join(RECIPES)}")  # fmt: skip
    _add_round_options(command)
    add("--listen", metavar="MULTIADDR", help="address to listen on")
    add("--all", action="store_true", help="list every key; unused ones are commented out")
    add("--yes", action="store_true", help="ask no questions; use defaults for missing options")


def _add_consortium_options(command: argparse.ArgumentParser) -> None:
    add = command.add_argument
    add("--days", type=_positive_number("days", CENTURY_DAYS), default=90.0, metavar="N",
        help="days until the named sites' invitations expire (90)")  # fmt: skip
    add("--secure-sums", action="store_true",
        help="let no site read another's update; every round then needs all sites")  # fmt: skip
    add("--bootstrap", action="append", metavar="MULTIADDR",
        help="address of a bootstrap node, repeatable")  # fmt: skip


def _next(commands: Any) -> None:
    command = _add_command(
        commands, "next", "write the files of the next run, which starts from this run's model",
        "p2pfl-torrent next swarm.yaml --drop east --add west=12D3KooW...@203.0.113.9:4001",
    )  # fmt: skip
    add = command.add_argument
    add("config", metavar="CONFIG",
        help="the swarm's YAML file, with the sites' own files beside it")  # fmt: skip
    add("--add", action="append", metavar="SITE",
        help="a new site, or a site's new address, as in `init --site`; repeatable")  # fmt: skip
    add("--drop", action="append", metavar="NAME", help="a site that leaves, repeatable")
    add("--rounds", type=_rounds, metavar="R",
        help="number of rounds, or unlimited (as in this run)")  # fmt: skip
    add("--before-round", type=whole_number(1), metavar="N",
        help="start from the model before round N, which was far out of line")  # fmt: skip
    add("--fresh", action="store_true",
        help="start again from the program's weights, with a new agreement")  # fmt: skip
    add("--authority", metavar="DIR", help="directory of the key that invites, if there is one")
    _add_consortium_options(command)
    _add_import_option(command)


def _topology(commands: Any) -> None:
    command = _add_command(
        commands, "topology", "show which peers a configuration connects",
        "p2pfl-torrent topology swarm.yaml --peers 12 --show --png overlay.png",
    )  # fmt: skip
    add = command.add_argument
    _add_config_argument(command)
    add("--show", action="store_true", help="draw the overlay in the terminal")
    add("--png", metavar="FILE", help="draw the overlay as a PNG picture (needs the extra plots)")
    add("--peers", type=whole_number(1, MAX_MEMBERS), metavar="N",
        help="number of peers (the configuration's)")  # fmt: skip
    add("--round", type=whole_number(1), default=1, metavar="R",
        help="round to show, if topology.redraw is on (1)")  # fmt: skip
    _add_link_options(command)
    _add_import_option(command)
    _add_json_option(command, "the overlay")


def _doctor(commands: Any) -> None:
    command = _add_command(
        commands, "doctor", "check what works on this machine, and say how to install the rest",
        "p2pfl-torrent doctor swarm.yaml",
    )  # fmt: skip
    command.add_argument("config", nargs="*", default=None, metavar="CONFIG",
        help="also check the addresses, key and directories in these files, and compare their "
        "settings with those of running members")  # fmt: skip
    command.add_argument("--gpu", nargs="?", const="auto", metavar="DEVICE",
        help="also train two small peers on the GPU, or on a device such as cuda:1, "
        "and check them against the CPU")  # fmt: skip
    _add_link_options(command)
    _add_import_option(command)
    _add_json_option(command, "every finding")


def _demo(commands: Any) -> None:
    command = _add_command(
        commands, "demo", "train a swarm on this machine, and compare it with training alone",
        "p2pfl-torrent demo --peers 6 --rounds 8 --json demo.json",
    )  # fmt: skip
    add = command.add_argument
    add("--peers", type=whole_number(2, MAX_DEMO_PEERS), metavar="N",
        help="number of peers, one process each (6)")  # fmt: skip
    add("--rounds", type=whole_number(1), metavar="R",
        help="number of rounds (the recipe's; 8 for digits)")  # fmt: skip
    add("--mode", choices=MODES, help="who receives what, as federate.mode (auto)")
    add("--topology", choices=BUILT_IN, help="how the peers are connected (as the mode needs)")
    add("--graph", metavar="FILE",
        help="YAML with each peer's neighbours, such as 1: [2, 3]; "
        "sets --topology custom and the number of peers")  # fmt: skip
    add(
        "--connections",
        type=whole_number(1),
        metavar="K",
        help="neighbours to aim for in a mesh (3)",
    )
    add("--partition", metavar="SCHEME",
        help="how to split the data among the peers: iid, dirichlet(0.5), label_skew(2) "
        "(the recipe's)")  # fmt: skip
    add("--aggregator", metavar="NAME",
        help="how updates become one model, as in federate.aggregator (fedavg)")  # fmt: skip
    _add_round_options(command)
    add("--announcements", choices=("streams", "pubsub"),
        help="how chunks are announced in the modes swarm and independent, as "
        "bittorrent.announcements (pubsub)")  # fmt: skip
    add("--slow-link", type=_slow_link, metavar="MBIT",
        help="Mbit/s that the last peer can send, or a rate such as 160kbit")  # fmt: skip
    _add_data_options(command, "digits")
    add("--epochs", type=whole_number(1), metavar="E", help="local epochs per round (the recipe's)")
    add("--seed", type=whole_number(0), default=0, metavar="S",
        help="seed for data, weights and overlay (0)")  # fmt: skip
    add("--timeout", type=_positive_number("seconds", WEEK_SECONDS), metavar="SECONDS",
        help="stop with an error if the whole run takes longer")  # fmt: skip
    add("--run-dir", metavar="DIR", help="keep the logs of all peers in this directory")
    add("--keep", action="store_true", help="keep the logs even without --run-dir")
    _add_json_option(command, "every round's figures and accuracies")


def _run(commands: Any) -> None:
    command = _add_command(
        commands, "run", "run copies of your own program as a swarm on this machine, and watch it",
        "p2pfl-torrent run --peers 3 train.py swarm.yaml",
    )  # fmt: skip
    add = command.add_argument
    add("program", metavar="FILE", help="Python program that calls join or creates a Peer")
    add("arguments", nargs=argparse.REMAINDER, metavar="...",
        help="arguments for the program: everything after FILE")  # fmt: skip
    add("--peers", type=whole_number(1, MAX_DEMO_PEERS), default=2, metavar="N",
        help="number of copies; each finds its number in config.task.part (2)")  # fmt: skip
    add("--run-dir", metavar="DIR", help="keep the logs, output and state of all copies here")
    add("--plain", action="store_true", help="print lines instead of redrawing a view")


def _bootstrap(commands: Any) -> None:
    command = _add_command(
        commands, "bootstrap", "run a bootstrap node: peers find their swarm through it",
        "p2pfl-torrent bootstrap --listen /ip4/0.0.0.0/tcp/4001 --state bootstrap-state",
    )  # fmt: skip
    command.add_argument(
        "--listen", action="append", metavar="MULTIADDR",
        help="address to listen on, repeatable (/ip4/127.0.0.1/tcp/0)",
    )  # fmt: skip
    command.add_argument(
        "--announce", action="append", metavar="MULTIADDR",
        help="address that peers should use instead, such as a host name; repeatable",
    )  # fmt: skip
    command.add_argument(
        "--relay-rate", type=_megabits, default=100.0, metavar="MBIT",
        help="Mbit/s relayed in all for members that cannot be dialled; 0: none (100)",
    )  # fmt: skip
    command.add_argument(
        "--state",
        metavar="DIR",
        help="keep the key, the port and the secret here, so that the address stays the same",
    )
    _add_json_option(command, "the addresses")


def _join(commands: Any) -> None:
    command = _add_command(
        commands, "join", "train the configuration's task as a member of its swarm",
        "p2pfl-torrent join swarm.yaml --part 1/2 "
        "--bootstrap /ip4/127.0.0.1/tcp/4001/p2p/12D3KooW...",
    )  # fmt: skip
    add = command.add_argument
    _add_config_argument(command)
    _add_import_option(command)
    add("--bootstrap", action="append", metavar="MULTIADDR",
        help="peer to join through, repeatable (the configuration's)")  # fmt: skip
    add("--listen", action="append", metavar="MULTIADDR", help="address to listen on, repeatable")
    add("--lan", action="store_true", help="find the other peers on the local network")
    add("--part", type=_data_part, metavar="K/N", help="train on part K of the data, split into N")
    _add_data_options(command, "the configuration's")
    add("--rounds", type=whole_number(1), metavar="N",
        help="number of rounds, the same at every peer")  # fmt: skip
    add("--state", metavar="DIR",
        help="state directory: key, updates and checkpoints; a run in it is resumed")  # fmt: skip
    add("--invitation", metavar="TEXT",
        help="invitation into a closed swarm, or the file that holds it")  # fmt: skip
    add("--run-dir", metavar="DIR", help="write events and logs to this directory")
    add("--plain", action="store_true", help="print lines instead of redrawing a view")
    _add_json_option(command, "the reports of all rounds")


def _id(commands: Any) -> None:
    command = _add_command(
        commands, "id", "print the PeerId of a state directory, creating its key if needed",
        "p2pfl-torrent id state", "keys",
    )  # fmt: skip
    command.add_argument("directory", metavar="DIR", help="state directory, as in `join --state`")
    _add_json_option(command, "the PeerId")


def _invite(commands: Any) -> None:
    command = _add_command(
        commands, "invite", "invite a peer into a closed swarm, revoke it, or list who was invited",
        "p2pfl-torrent invite swarm.yaml 12D3KooW... --authority keys --days 30",
    )  # fmt: skip
    add = command.add_argument
    add("config", metavar="CONFIG",
        help="the swarm's YAML file, with the key's PeerId in security.authorities")  # fmt: skip
    add("peer", nargs="?", metavar="PEERID",
        help="PeerId or site name to invite; without it, the invited peers are listed")  # fmt: skip
    add("--authority", required=True, metavar="DIR",
        help="directory of the inviting key, from `p2pfl-torrent id`")  # fmt: skip
    add("--days", type=_positive_number("days", CENTURY_DAYS), default=30.0, metavar="N",
        help="days until the invitation expires (30)")  # fmt: skip
    _add_import_option(command)
    add("--output", metavar="FILE", help="write the invitation to a file instead of printing it")
    add("--revoke", action="store_true",
        help="revoke the peer's invitation, and send that to the swarm")  # fmt: skip
    add("--bootstrap", action="append", metavar="MULTIADDR",
        help="peer to send a revocation to, repeatable (the configuration's)")  # fmt: skip
    _add_json_option(command, "the result")


def _watch(commands: Any) -> None:
    command = _add_command(
        commands, "watch", "show the progress of a running peer or fleet until it ends",
        "p2pfl-torrent watch mixed",
    )  # fmt: skip
    add = command.add_argument
    add("run", metavar="RUN", help="run directory of a peer or of a fleet, or a fleet's name")
    add("--plain", action="store_true", help="print lines instead of redrawing a view")


def _completion(commands: Any) -> None:
    command = _add_command(
        commands, "completion", "print a script for completing these commands with Tab",
        'eval "$(p2pfl-torrent completion bash)"    # in ~/.bashrc; zsh likewise in ~/.zshrc\n'
        "  p2pfl-torrent completion fish | source      # in ~/.config/fish/config.fish",
    )  # fmt: skip
    command.add_argument("shell", choices=SHELLS, metavar="SHELL", help=", ".join(SHELLS))


def _report(commands: Any) -> None:
    command = _add_command(
        commands, "report", "write a page with plots on a run, or compare several runs",
        "p2pfl-torrent demo --run-dir demo && p2pfl-torrent report demo --open",
    )  # fmt: skip
    add = command.add_argument
    add("run", metavar="RUN", help="run directory of a peer, a demo or a fleet, or a fleet's name")
    add("others", nargs="*", default=[], metavar="RUN",
        help="runs to compare it with; the name of a sweep stands for all its runs")  # fmt: skip
    add("--out", metavar="DIR", help="directory to write to (RUN/report, or comparison)")
    add("--target", action="append", dest="targets", metavar="SCORE=VALUE",
        help="compare the rounds, time and bytes until a score reaches a value, such as "
        "accuracy=0.9; repeatable")  # fmt: skip
    add("--open", action="store_true", help="open the page in the browser")
    _add_json_option(command, "the report's sentences and file names")


def _export(commands: Any) -> None:
    command = _add_command(
        commands, "export", "write the model in a state directory, and its signed record",
        "p2pfl-torrent export state model.safetensors",
    )  # fmt: skip
    add = command.add_argument
    add("state_dir", metavar="DIR",
        help="state_dir of a peer, which may be running; or a fleet's name")  # fmt: skip
    add("output", metavar="FILE",
        help="file to write; adapter_model.safetensors gets a PEFT adapter's names")  # fmt: skip
    add("--best", action="store_true", help="the best round by federate.best_metric (the last)")
    add("--prefix", default="", metavar="NAME",
        help="write only this submodule, with the names that it has by itself")  # fmt: skip
    add("--base", metavar="PATH",
        help="file or model directory with the tensors that were not exchanged")  # fmt: skip


def _verify(commands: Any) -> None:
    command = _add_command(
        commands, "verify", "check which sites have signed an exported model, without a network",
        "p2pfl-torrent verify model.safetensors model.record",
    )  # fmt: skip
    add = command.add_argument
    add("model", metavar="MODEL", help="file that export has written")
    add("record", metavar="RECORD", nargs="?", help="its record (the .record file beside it)")
    add("--site", action="append", metavar="PEERID",
        help="fail unless this site confirms the model; once for each site")  # fmt: skip
    add("--json", action="store_true", help="print the settings, sites and all rounds as JSON")


def whole_number(least: int, most: int = 1 << 31) -> Callable[[str], int]:
    """Return the type of an argument that is a whole number within these bounds."""

    def count(text: str) -> int:
        value = parse_int(text)
        if value is None:
            raise argparse.ArgumentTypeError(f"{quoted(text)} is not a whole number")
        if not least <= value <= most:
            raise argparse.ArgumentTypeError(f"{value} must be from {least} to {most}")
        return value

    return count


def _rounds(text: str) -> int:
    return UNLIMITED_ROUNDS if text.lower() == UNLIMITED else whole_number(1)(text)


def _number_of_sites(text: str) -> int:
    if parse_int(text) is None and "," in text:
        raise argparse.ArgumentTypeError("give a number here, or --site NAME once for each site")
    return whole_number(2, MAX_MEMBERS)(text)


def model_size(text: str) -> float:
    """Parse the option ``--model-size`` into megabytes."""
    megabytes: float = _positive_number("MB", MAX_MODEL_MB)(text)
    return megabytes


def _positive_number(unit: str, most: float) -> Any:
    def amount(text: str) -> float:
        value = _amount(text, unit)
        if value is None:
            raise argparse.ArgumentTypeError(f"{quoted(text)} is not a number of {unit}")
        if not 0 < value <= most:
            raise argparse.ArgumentTypeError(f"{unit} must be above 0 and at most {most:,g}")
        return value

    return amount


def _amount(text: str, unit: str) -> float | None:
    """Parse a number of this unit, or a number with another unit of its kind; None for others."""
    if (number := parse_float(text)) is not None:
        return number
    kind, name = UNITS[unit]
    try:
        return parse_quantity(text, kind) / kind.units[name]
    except ValueError:
        return None


def _slow_link(text: str) -> float:
    megabits: float = _positive_number("Mbit/s", MAX_MBITS)(text)
    if megabits < MIN_SLOW_LINK:
        raise argparse.ArgumentTypeError(f"a peer needs at least {MIN_SLOW_LINK} Mbit/s")
    return megabits


def _megabits(text: str) -> float:
    value = _amount(text, "Mbit/s")
    if value is None or not 0 <= value <= MAX_MBITS:
        raise argparse.ArgumentTypeError(f"{quoted(text)} is not a number of Mbit/s, such as 100")
    return value


def _data_part(text: str) -> tuple[int, int]:
    match = re.fullmatch(r"\s*(\d{1,9})\s*/\s*(\d{1,9})\s*", text)
    if match is None:
        raise argparse.ArgumentTypeError(f"{quoted(text)} is not of the form K/N, such as 1/3")
    part, parts = int(match[1]), int(match[2])
    if not 1 <= part <= parts:
        raise argparse.ArgumentTypeError(f"there is no part {part} of {parts}")
    return part, parts

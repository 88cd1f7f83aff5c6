"""Maintains the list of all names that users' programs, configurations and scripts can rely on.

python scripts/public_interface.py            # adds new names to the list
python scripts/public_interface.py --check    # exit 1 if a listed name is gone or has changed
"""

from __future__ import annotations

import argparse
import dataclasses
import importlib
import inspect
import json
import os
import re
import runpy
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, get_args, get_type_hints
from unittest import mock

if __name__ == "__main__":  # run as a file, Python only finds modules in the folder scripts/
    sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

import p2pfl_torrent
from benchmarks.__main__ import BENCHMARKS, load
from p2pfl_torrent import runlog, statistics
from p2pfl_torrent.cli import arguments as product
from p2pfl_torrent.config import list_keys
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.fleetlog import FleetEvent, FleetFile
from p2pfl_torrent.learning.tensorboard import curve_points
from p2pfl_torrent.metrics import PrometheusEndpoint
from scripts.event_reference import EXAMPLES, attributes
from testnet import arguments as testnet
from testnet import profiles
from testnet.faults import fault_actions, fault_schema
from testnet.plans import description

LIST = Path(__file__).resolve().parent.parent / "tests" / "compatibility" / "interface.json"
REQUIRED = "required"

DOCUMENTED = (
    "learning.architecture.architecture_of",
    "learning.architecture.describe_layout",
    "learning.proximal.proximal_term",
    "learning.state.describe",
    "runlog.read_events",
    "statistics.RoundFinished",
)
"""Names that the documentation imports from modules inside the package."""

FLOWER_ADAPTER = "p2pfl_torrent.integrations.flower"
FLOWER_MODULES = (
    "flwr.app",
    "flwr.common",
    "flwr.compat.common",
    "flwr.supercore.corestate.utils",
    "flwr.supercore.task_identity",
)

Entries = Iterator[tuple[str, str]]
"""Names, each with a value that must not change, such as a default."""


def broken(released: Mapping[str, str], current: Mapping[str, str]) -> list[str]:
    """Return a sentence for each incompatible change of the released interface."""
    found = []
    for name, value in released.items():
        if name not in current:
            found.append(f"{name} was released but no longer exists.")
        elif current[name] != value and not _has_become_optional(value, current[name]):
            found.append(f"{name} was released as {value!r} and is now {current[name]!r}.")
    for name, value in current.items():
        called = name.partition("(")[0].rstrip()
        if name not in released and called in released and value.startswith(REQUIRED):
            found.append(f"{name} is new and required, so existing calls fail.")
    return found


def _has_become_optional(released: str, current: str) -> bool:
    """Whether a required argument has got a default, and has kept its position."""
    was, _, position = released.partition(", ")
    return was == REQUIRED and current.startswith("default ") and current.endswith(f", {position}")


# --- Python ----------------------------------------------------------------------------------


def python_names() -> Entries:
    """Yield all public Python names with their arguments and public attributes."""
    for name in sorted(p2pfl_torrent.__all__):
        yield from _described(name, getattr(p2pfl_torrent, name))
    for path in DOCUMENTED:
        module, _, name = path.rpartition(".")
        value = getattr(importlib.import_module(f"p2pfl_torrent.{module}"), name)
        yield f"p2pfl_torrent.{path}", _kind(value)
    yield from _described("Peer.events()", get_type_hints(p2pfl_torrent.Peer.events)["return"])
    yield from _described(f"{FLOWER_ADAPTER}.run_client_app", _flower_adapter()["run_client_app"])


def _flower_adapter() -> dict[str, Any]:
    """Return the names in the adapter's module. Flower itself need not be installed."""
    with mock.patch.dict(sys.modules, dict.fromkeys(FLOWER_MODULES, mock.Mock())):
        return runpy.run_module(FLOWER_ADAPTER)


def _kind(value: object) -> str:
    if inspect.isclass(value):
        return "class"
    return "function" if callable(value) else "value"


def _described(name: str, value: Any) -> Entries:
    yield name, _kind(value)
    if not inspect.isclass(value):
        if inspect.isfunction(value):
            yield from _parameters(name, value)
        return
    # Only the library creates reports and events, so the order of their fields may change.
    if name not in statistics.__all__ and not issubclass(value, Exception):
        yield from _parameters(name, value)
    ours = [kind for kind in value.__mro__ if kind.__module__.startswith("p2pfl_torrent")]
    bases = (kind.__name__ for kind in ours[1:] if kind.__name__ in p2pfl_torrent.__all__)
    yield from ((f"{name} is a {base}", "") for base in bases)
    members = {member for kind in ours for member in vars(kind)} | attributes(value).keys()
    if dataclasses.is_dataclass(value):
        members |= {field.name for field in dataclasses.fields(value)}
    for member in sorted(each for each in members if not each.startswith("_")):
        attribute = inspect.getattr_static(value, member, None)
        if isinstance(attribute, (classmethod, staticmethod)) or inspect.isfunction(attribute):
            yield f"{name}.{member}", "method"
            yield from _parameters(f"{name}.{member}", getattr(value, member))
        else:
            yield f"{name}.{member}", "attribute"


def _parameters(name: str, function: Any) -> Entries:
    every = inspect.signature(function).parameters.values()
    variable = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    given = [each for each in every if each.name != "self" and each.kind not in variable]
    given = [p for p in given if not (p.name.startswith("_") and p.kind is p.KEYWORD_ONLY)]
    for place, parameter in enumerate(given, 1):
        is_named = parameter.kind is parameter.KEYWORD_ONLY
        is_required = parameter.default is parameter.empty
        default = REQUIRED if is_required else f"default {parameter.default!r}"
        default = re.sub(r" at 0x\w+", "", default)  # the address of a function
        place_or_name = "by name" if is_named else f"argument {place}"
        yield f"{name}({parameter.name})", f"{default}, {place_or_name}"


# --- configuration files ---------------------------------------------------------------------


def configuration() -> Entries:
    """Yield the keys of a peer's configuration with their defaults and choices."""
    for row in list_keys():
        yield row.path, f"default {row.default}"
        if re.fullmatch(r"\w+( or \w+)+", row.type) and row.type != "true or false":
            yield from ((f"{row.path}: {choice}", "") for choice in row.type.split(" or "))


def fleet_description() -> Entries:
    """Yield the keys of a fleet's TOML file."""
    yield from ((key, "") for key in description.KEYS)
    yield from ((f"profiles.NAME.{key}", "") for key in profiles.KEYS)
    yield from ((f"faults.{key}", "") for key in ("action", *fault_schema.WHEN, *fault_schema.WHO))
    for action, keys in fault_actions.KEYS.items():
        yield f"faults, action = {action}", ""
        yield from ((f"faults, action = {action}: {key}", "") for key in keys)


# --- commands --------------------------------------------------------------------------------


def commands() -> Entries:
    """Yield the commands of the three programs with their arguments."""
    for parser in (product._parser(simulates=True), testnet._parser()):
        for action in parser._actions:  # argparse has no public method for this
            if isinstance(action, argparse._SubParsersAction):
                for name, command in action.choices.items():
                    yield from _arguments(f"{parser.prog} {name}", command)
    for name in BENCHMARKS:
        yield from _arguments(f"python -m benchmarks {name}", _benchmark_parser(name))


def _benchmark_parser(name: str) -> argparse.ArgumentParser:
    """Return the parser that a benchmark creates when it starts."""
    made: list[argparse.ArgumentParser] = []

    def parse_args(parser: argparse.ArgumentParser, *_: object) -> None:
        made.append(parser)
        raise SystemExit

    module = load(name)
    with mock.patch.object(argparse.ArgumentParser, "parse_args", parse_args), suppress(SystemExit):
        module.main([])
    return made[0]


def _arguments(command: str, parser: argparse.ArgumentParser) -> Entries:
    yield command, "command"
    place = 0
    for action in parser._actions:
        if action.help == argparse.SUPPRESS or "--help" in action.option_strings:
            continue
        names: Sequence[str] = action.option_strings
        if not names:
            place += 1
            names = (f"argument {place}",)
        # Older Pythons mark a list of arguments as required although it may be empty.
        is_required = action.required and action.nargs not in ("*", argparse.REMAINDER)
        value = "flag" if action.nargs == 0 else REQUIRED if is_required else "optional"
        if action.nargs != 0 and action.default not in (None, ""):
            # Make it the same on every machine.
            value += f", default {action.default}".replace(str(Path.home()), "~")
        for name in names:
            yield f"{command} ({name})", value
            yield from ((f"{command} ({name}: {choice})", "") for choice in action.choices or ())


# --- files -----------------------------------------------------------------------------------


def files() -> Entries:
    """Yield the files of run directories with their JSON keys."""
    names = (runlog.CONNECTIONS, runlog.EVENTS, runlog.EXCHANGE, runlog.METRICS)
    yield from ((name, "") for name in (*names, runlog.SAMPLES, runlog.STATISTICS))
    with tempfile.TemporaryDirectory() as folder:
        with runlog.RunLogWriter(Path(folder)) as log:
            for event in EXAMPLES:
                log.write(event, 0.0)
        metrics = json.loads(Path(folder, runlog.METRICS).read_text(encoding="utf-8"))
    yield from _keys(runlog.METRICS, metrics)
    for kind in get_args(statistics.PeerEvent):
        yield from _fields(f"{runlog.EVENTS} {kind.__name__}", kind)
    yield from _fields(runlog.SAMPLES, runlog.Sample)
    yield from _fields(runlog.STATISTICS, statistics.PeerStatistics)
    yield from _fields("fleet.json", FleetFile)
    yield from _fields("fleet.jsonl and faults.jsonl", FleetEvent)


def _keys(path: str, value: object) -> Entries:
    """Yield the keys in a JSON value, except those that are data, such as numbers and hashes."""
    if isinstance(value, dict):
        for key, inner in value.items():
            if re.fullmatch("[a-z_]+", key) and not path.endswith(" closed_by"):
                yield f"{path} {key}", ""
                yield from _keys(f"{path} {key}", inner)
    elif isinstance(value, list):
        for inner in value:
            yield from _keys(path, inner)


def _fields(path: str, kind: Any) -> Entries:
    """Yield the JSON keys of a data class and of the data classes in it."""
    for name, hint in get_type_hints(kind).items():
        yield f"{path} {name}", ""
        for inner in (hint, *get_args(hint)):
            if dataclasses.is_dataclass(inner):
                yield from _fields(f"{path} {name}", inner)


# --- figures ---------------------------------------------------------------------------------


def figures() -> Entries:
    """Yield the names of Prometheus metrics with their labels, and TensorBoard's tags."""
    zeros: Mapping[Any, Any] = {
        kind: kind() for kind in (int, float, str, statistics.BytesByPurpose)
    }
    hints = get_type_hints(statistics.PeerStatistics)
    snapshot = statistics.PeerStatistics(**{name: zeros.get(hints[name], ()) for name in hints})
    row = statistics.SiteRow(PeerId("peer"), "north", "training")
    snapshot = dataclasses.replace(snapshot, sites=statistics.SiteTable(rows=(row,)))
    with closing(PrometheusEndpoint("127.0.0.1", 0, lambda: snapshot)) as endpoint:
        for event in EXAMPLES:
            endpoint.handle_event(event)
        for sample in [sample for metric in endpoint.collect() for sample in metric.samples]:
            labels = "".join(f" {name}={value}" for name, value in sample.labels.items())
            yield f"{sample.name}{labels}", ""
    for event in EXAMPLES:
        if isinstance(event, statistics.RoundFinished):
            yield from ((tag, "") for tag, _ in curve_points(event.report))


# --- results ---------------------------------------------------------------------------------

ALONE = """\
federate: {client_num: 1, total_round_num: 1}
bittorrent: {enable: false}
"""
FLEET = """\
name = "small"
backend = "process"
rounds = 1
network_simulation = false
devices = {edge_server = 2}
faults = [{action = "freeze", peers = "peer-2", at = 0, for = 0.1}]
"""


def results() -> Entries:
    """Yield the keys of ``--json`` results, by running each command, which takes a minute."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)

        def result(module: str, *arguments: str) -> Any:
            line = [sys.executable, "-m", module, *arguments, "--json", "result.json"]
            environment = {**os.environ, "P2PFL_TESTNET_RUNS": temporary}
            subprocess.run(line, cwd=folder, env=environment, check=True, stdout=subprocess.DEVNULL)
            return json.loads((folder / "result.json").read_text(encoding="utf-8"))

        (folder / "alone.yaml").write_text(ALONE, encoding="utf-8")
        (folder / "fleet.toml").write_text(FLEET, encoding="utf-8")
        authority = result("p2pfl_torrent", "id", "keys")["peer_id"]
        closed = f"security: {{admission: invitation, authorities: [{authority}]}}\n"
        (folder / "closed.yaml").write_text(closed, encoding="utf-8")
        for command in (
            ("p2pfl_torrent", "id", "keys"),
            ("p2pfl_torrent", "invite", "closed.yaml", authority, "--authority", "keys"),
            ("p2pfl_torrent", "invite", "closed.yaml", "--authority", "keys"),
            ("p2pfl_torrent", "topology", "alone.yaml"),
            ("p2pfl_torrent", "doctor", "alone.yaml"),
            ("p2pfl_torrent", "simulate", "churn", "--peers", "3", "--rounds", "1", "--seeds", "1"),
            ("p2pfl_torrent", "join", "alone.yaml", "--part", "1/1", "--plain"),
            ("p2pfl_torrent", "demo", "--peers", "2", "--rounds", "1", "--run-dir", "demo"),
            ("p2pfl_torrent", "report", "demo"),
            ("testnet", "plan", "fleet.toml"),
            ("testnet", "up", "fleet.toml", "--plain"),
        ):
            yield from _keys(" ".join(command[:2]), result(*command))


QUICK: Mapping[str, Callable[[], Entries]] = {
    "Python": python_names,
    "configuration": configuration,
    "fleet description": fleet_description,
    "commands": commands,
    "files of a run": files,
    "figures": figures,
}
SECTIONS = {**QUICK, "results of commands": results}


def released() -> dict[str, dict[str, str]]:
    """Return the stored list, by section."""
    if not LIST.exists():
        return {name: {} for name in SECTIONS}
    listed: dict[str, dict[str, str]] = json.loads(LIST.read_text(encoding="utf-8"))
    return listed


def main(arguments: list[str]) -> int:
    """Add new names to the list; fail if a listed one is missing or has changed."""
    before = released()
    current = {name: dict(entries()) for name, entries in SECTIONS.items()}
    sentences = [each for name in SECTIONS for each in broken(before[name], current[name])]
    if sentences:
        print(*sentences, sep="\n", file=sys.stderr)
        return 1
    if "--check" not in arguments:
        LIST.write_text(json.dumps(current, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

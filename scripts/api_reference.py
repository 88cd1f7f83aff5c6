"""Writes ``docs/reference/api.md`` from the docstrings of all public names.

python scripts/api_reference.py           # writes the page
python scripts/api_reference.py --check   # exit 1 if it is not up to date
"""

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PAGE = ROOT / "docs" / "reference" / "api.md"
PACKAGE = "p2pfl_torrent"

Definition = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef

GROUPS = {
    "In a loop that you already have": ("attach", "Site"),
    "Before the model exists": ("agree", "Agreement"),
    "A peer in your program": (
        "join",
        "Peer",
        "DistributedPeer",
        "AsyncPeer",
        "PeerConfig",
        "SumResult",
    ),
    "In a service": ("CommonWeights", "read_common_weights"),
    "In a trainer of another library": ("HuggingFaceCallback", "LightningCallback"),
    "Your own methods": (
        "GradientStats",
        "Scaffold",
        "register_importance",
        "register_topology",
        "register_aggregator",
        "Aggregator",
        "AggregationTerms",
        "split_indices",
    ),
    "Errors": (
        "P2PFLError",
        "ConfigError",
        "CredentialError",
        "GenesisMismatchError",
        "JoinError",
        "ModelMismatchError",
        "PeerStoppedError",
        "SumError",
        "UpdateError",
        "P2PFLWarning",
    ),
}

ON_THE_PAGE_OF_LOGS = {
    "Reports and statistics": (
        "RoundReport",
        "OwnerReport",
        "PrivacyLoss",
        "PeerStatistics",
        "SiteTable",
        "SiteRow",
        "NeighbourStatistics",
        "UpdateProgress",
        "Ban",
        "BytesByPurpose",
    ),
    "Events": (
        "Joined",
        "WaitingForMembers",
        "WaitingForWork",
        "WaitingForAbsent",
        "WaitingForData",
        "WaitingToLeave",
        "JoinRefused",
        "MemberChanged",
        "EdgeChanged",
        "ReachabilityChanged",
        "StateProgress",
        "RoundStarted",
        "TrainingProgress",
        "ImportanceSwitched",
        "TrainingGivenUp",
        "ManifestSeen",
        "ChunkReceived",
        "BlockRefused",
        "UpdateRefused",
        "AverageRejected",
        "PeerDiscovered",
        "PeerDropped",
        "DeadlineSet",
        "ChoiceMade",
        "LinksObserved",
        "RoundClosed",
        "RoundFinished",
        "ScoresShown",
        "SitesChanged",
        "StorageChanged",
        "WarningIssued",
        "SlowTraining",
        "Participation",
        "Left",
    ),
}
"""Data classes, which are described with the logs that contain them."""

MEMBERS = {
    "Site": (
        *("step", "sync", "mean", "share_metrics", "close"),
        *("steps_done", "is_between_rounds", "is_finished", "peer"),
    ),
    "Peer": (
        *("rounds", "exchange", "sum", "progress", "stop", "restore_weights"),
        *("common_weights", "statistics", "snapshot", "events", "name_of"),
        *("is_drawn", "is_due", "config", "model", "peer_id", "addrs"),
    ),
    "AsyncPeer": ("exchange", "sum", "events"),
    "PeerConfig": (
        "load",
        "from_mapping",
        "with_values",
        "to_mapping",
        "to_yaml",
        "address",
        "listen",
        "peers",
        "rounds",
        "importance",
        "state_dir",
        "deadline",
    ),
    "HuggingFaceCallback": ("peer", "close"),
    "LightningCallback": ("peer", "close"),
    "GradientStats": ("on_before_step",),
    "CommonWeights": ("state_dict",),
}
"""The methods and attributes to list; the library itself calls the others."""

AS_IN_PEER = {
    "DistributedPeer": (
        *("rounds", "exchange", "sum", "progress", "stop", "restore_weights", "statistics"),
        *("common_weights", "events", "name_of"),
        *("is_drawn", "is_due", "config", "model"),
    ),
    "AsyncPeer": (
        *("rounds", "progress", "common_weights", "statistics", "name_of"),
        *("is_drawn", "is_due", "peer_id", "addrs"),
    ),
}
"""Further members, which the section on ``Peer`` describes."""

SECTION = re.compile(r"^(Args|Attributes|Returns|Raises)(?: \([^)]*\))?:", re.MULTILINE)

INTRODUCTION = """\
# Python API

Made by `python scripts/api_reference.py` from the docstrings, which `help(Peer)` shows, too.

Import every name from the top: `from p2pfl_torrent import Peer`. [Compatibility](stability.md) says
what stays the same. Modules below the top may change at any time.

## The names that most programs need

| Name | Use it to |
| --- | --- |
| [`attach`](#attach) | federate a training loop that you already have |
| [`Site`](#site) | count that loop's steps, and see when the run is over |
| [`HuggingFaceCallback`](#huggingfacecallback) | federate a `Trainer` of transformers |
| [`LightningCallback`](#lightningcallback) | federate a `Trainer` of Lightning |
| [`agree`](#agree) | agree on classes, columns and scales before you build the model |
| [`join`](#join) | write the loop over the rounds yourself |
| [`Peer`](#peer) | embed a peer in an application, which prints nothing by itself |
| [`RoundReport`](events.md#roundreport) | see how a round went: `print(report)` |
| [`GradientStats`](#gradientstats) | rank chunks by gradients |
| [`P2PFLError`](#p2pflerror) | catch any error of the library |

## All names
"""


def locate(name: str, module: str = PACKAGE) -> Definition:
    """Find the definition of a name that a module defines or imports, without running any code."""
    path = ROOT.joinpath(*module.split("."))
    source = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    for node in ast.walk(ast.parse(source.read_text(encoding="utf-8"))):
        if isinstance(node, Definition) and node.name == name:
            return node
        if isinstance(node, ast.ImportFrom) and name in [each.name for each in node.names]:
            return locate(name, node.module or "")
    raise LookupError(f"{module} has no {name}")


def definitions(kind: ast.ClassDef) -> dict[str, Definition]:
    """Return the methods of a class by name; for a peer, also those that it inherits."""
    body: list[ast.stmt] = kind.body
    if "BasePeer" in map(ast.unparse, kind.bases):
        body = locate("BasePeer", f"{PACKAGE}.peer.base_peer").body + body
    return {each.name: each for each in body if isinstance(each, Definition)}


def prose(docstring: str) -> str:
    """Convert a docstring to Markdown, with its sections as lists."""
    text, *sections = SECTION.split(docstring)
    parts = [_joined(part) for part in text.split("\n\n") if not part.startswith("    ")]
    for title, body in zip(sections[::2], sections[1::2], strict=True):
        body, _, rest = body.partition("\n\n")
        first, *items = re.split(r"\n {4}(?=\S)", body.rstrip())
        if first or title == "Returns":  # a sentence, not a list
            parts.append(f"**{title}**: {_joined(body)}")
        else:
            parts.append("\n".join([f"**{title}**\n", *map(_item, items)]))
        parts.append(_joined(rest))
    return "\n\n".join(part for part in parts if part)


def _item(text: str) -> str:
    names, _, meaning = _joined(text).partition(": ")
    return f"- `{names}`: {meaning}" if meaning else f"- {names}"


def _joined(text: str) -> str:
    """Join the lines of each paragraph, and convert reStructuredText's marks for code."""
    paragraphs = (" ".join(part.split()) for part in re.split(r"\n\s*\n", text))
    marked = "\n\n".join(paragraph for paragraph in paragraphs if paragraph).replace("``", "`")
    # The page leaves out examples, which "::" introduces.
    marked = re.sub(r"::$", ".", marked, flags=re.MULTILINE)
    return re.sub(r":\w+:`~?\.?([\w.]+)`", r"`\1`", marked)


def signature(function: Definition, name: str) -> str:
    """Return a function's signature without types."""
    if isinstance(function, ast.ClassDef):
        made = definitions(function).get("__init__")
        return name if made is None else signature(made, name)
    arguments = ast.parse(f"def f({ast.unparse(function.args)}): pass").body[0]
    assert isinstance(arguments, ast.FunctionDef)
    for argument in ast.walk(arguments):
        if isinstance(argument, ast.arg):
            argument.annotation = None
    listed = ast.unparse(arguments.args).removeprefix("self").removeprefix("cls").lstrip(", ")
    returned = "" if function.returns is None else ast.unparse(function.returns)
    is_public = any(returned in names for names in ON_THE_PAGE_OF_LOGS.values())
    return f"{name}({listed})" + (f" -> {returned}" if is_public else "")


def entry(name: str) -> Iterator[str]:
    """Yield the section of one public name."""
    found = locate(name)
    yield f"### {name}\n"
    if signature(found, name) != name:
        yield f"`{signature(found, name)}`\n"
    yield prose(ast.get_docstring(found) or "") + "\n"
    if name in AS_IN_PEER:
        yield f"{', '.join(f'`{each}`' for each in AS_IN_PEER[name])}: as in [`Peer`](#peer).\n"
    if isinstance(found, ast.ClassDef):
        own = definitions(found)
        for member in MEMBERS.get(name, ()):
            yield from _member(own[member])


def _member(member: Definition) -> Iterator[str]:
    is_property = "property" in [ast.unparse(each) for each in member.decorator_list]
    shown = member.name if is_property else signature(member, member.name)
    is_iterated = any(isinstance(each, ast.Yield) for each in ast.walk(member))
    is_awaited = isinstance(member, ast.AsyncFunctionDef) and not is_iterated
    yield f"#### `{'await ' if is_awaited else ''}{shown}`\n"
    yield prose(ast.get_docstring(member) or "") + "\n"


def markdown() -> str:
    """Return the page: links to all names, then a section for each."""
    parts = [INTRODUCTION]
    for page, groups in (("", GROUPS), ("events.md", ON_THE_PAGE_OF_LOGS)):
        for title, names in groups.items():
            links = ", ".join(f"[`{name}`]({page}#{name.lower()})" for name in names)
            parts.append(f"- **{title}**: {links}")
    parts.append(
        "\n`Peer.events()` returns the events; `PeerEvent` is the type of all of them. Reports, "
        "statistics and events\nhave the same fields as in [the logs](events.md).\n"
    )
    for title, names in GROUPS.items():
        parts.append(f"## {title}\n")
        for name in names:
            parts += entry(name)
    return "\n".join(parts).rstrip("\n") + "\n"


def main(arguments: list[str]) -> int:
    """Write the page, or check it."""
    text = markdown()
    if "--check" in arguments:
        return 0 if PAGE.exists() and PAGE.read_text(encoding="utf-8") == text else 1
    PAGE.write_text(text, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

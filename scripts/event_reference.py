"""Writes ``docs/reference/events.md`` from the classes of the logged data.

python scripts/event_reference.py           # writes the page
python scripts/event_reference.py --check   # exit 1 if it is not up to date
"""

import inspect
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import fields
from itertools import groupby
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

from p2pfl_torrent.core import user_events
from p2pfl_torrent.core.peer_statistics import (
    Ban,
    BytesByPurpose,
    NeighbourStatistics,
    PeerStatistics,
    SiteRow,
    SiteTable,
    UpdateProgress,
)
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round_account import OwnerReport
from p2pfl_torrent.core.round_report import PrivacyLoss, RoundReport
from p2pfl_torrent.core.user_events import PeerEvent
from p2pfl_torrent.runlog.history.traffic import Sample
from p2pfl_torrent.runlog.log_format import (
    TransferTimer,
    encode_event,
    encode_log_header,
    exchange_line,
)

PAGE = Path(__file__).resolve().parent.parent / "docs" / "reference" / "events.md"

A, B = PeerId("12D3KooWGXeT"), PeerId("12D3KooWBz8f")  # real ids have 52 characters
HASH = "a40f00c334fcebe1"  # and hashes 64
T = 1797487179.009

EXAMPLES: tuple[PeerEvent, ...] = (
    user_events.Joined("0ae039184abc3457", A, 0, 6),
    user_events.WaitingForMembers(3, 6, 87.0),
    user_events.WaitingForWork(3, {B: 7140}, "bittorrent.timeout", 86400.0),
    user_events.WaitingForAbsent(3, {B: "silent"}, 21420.0, "/srv/state/go-on"),
    user_events.WaitingForData(3, (B,), 840.0, "bittorrent.timeout"),
    user_events.WaitingToLeave((B,), 585.0, "/srv/state/go-on"),
    user_events.JoinRefused(B, "it runs an older version of p2pfl-torrent, and must upgrade."),
    user_events.MemberChanged(B, "dead", (A,)),
    user_events.EdgeChanged(B, "open", seconds=0.142),
    user_events.PeerDiscovered(B, f"/ip4/192.168.1.12/tcp/40117/p2p/{B}"),
    user_events.ReachabilityChanged("hidden", "", (f"/dns4/meet.example.org/tcp/443/p2p/{B}",)),
    user_events.StateProgress(31457280, 46800000, (A, B), 5.0),
    user_events.RoundStarted(1, HASH, 6),
    user_events.TrainingProgress(1, 15, 63, 1.44),
    user_events.ImportanceSwitched(4, "fisher", "the loss fell by less than 2.0% a round"),
    user_events.TrainingGivenUp((8,), "no round left", 1.0),
    user_events.ManifestSeen(B, 1, B, 203, 55912),
    user_events.ChunkReceived(B, 1, 7, 2752, 6, B),
    user_events.BlockRefused(B, A, 1, 3, 0),
    user_events.UpdateRefused(B, 1, 2, "chunk 3 holds NaN or infinity in 'w'"),
    user_events.AverageRejected(B, 1, 8, "it signed two different averages"),
    user_events.PeerDropped(B, "block 0 of chunk 3 was altered", 480.0),
    user_events.DeadlineSet(1, 45.0, "quorum"),
    user_events.ChoiceMade(
        1, "averages", "exact values", "it is the last round", "choose_exact_files"
    ),
    user_events.LinksObserved(1, 1_200_000, 0, 0),
    user_events.RoundClosed(1, "complete", 1.0),
    user_events.RoundFinished(
        RoundReport(
            round=1,
            next_round=2,
            closed_by="complete",
            members=6,
            owners=(OwnerReport(B, 1, 203, 203.0, 8, 0, 8, "complete", 1.0),),
            completeness=1.0,
            bytes_payload=279560,
            bytes_duplicate=0,
            bytes_uploaded=223648,
            seconds=1.31,
            exchange_seconds=1.27,
            aggregate_seconds=0.04,
            model_hash=HASH,
            accuracy_before=0.703,
            accuracy_after=0.925,
            metrics={"loss": 0.38},
        )
    ),
    user_events.ScoresShown(B, 1, {"accuracy": 0.912}),
    user_events.SitesChanged(
        SiteTable("ward", A, T, 4, 900.0, (SiteRow(B, "south", "failed", T, True, 20, 3, 3),))
    ),
    user_events.StorageChanged("full", "make room on its disk"),
    user_events.WarningIssued("no average", "Round 2 has no average, because ..."),
    user_events.SlowTraining(B, 3, 751.2, 598.4),
    user_events.Participation(10, {A: 10, B: 9}, {B: 3}, {B: 1}, {}, "Raise the deadline."),
    user_events.Left("finished"),
)
"""An example of each kind of event."""

INTRODUCTION = f"""\
# Logs of a run

Made by `python scripts/event_reference.py` from the types that the logs are written from.

With `join --run-dir DIR` or `storage.run_dir` a peer writes these files into its run directory:

| File | What is in it |
| --- | --- |
| `events.jsonl` | every [event](#events), one per line |
| `samples.jsonl` | [traffic and memory](#samples), about once a second |
| `statistics.json` | the latest [snapshot](#snapshots) |
| `topology_logs/connection_messages.jsonl` | the events about members and edges |
| `bittorrent_logs/chunk_exchange.log` | the exchange in [greppable lines](#the-exchange-in-lines) |
| `metrics.json` | all rounds' reports, without their owners; read it again if it is incomplete |

`p2pfl-torrent watch` and `report` [show them](../how-to/operate.md#watch-a-run). Lines are always
complete, also after a crash. Times are seconds since 1970, by the clock of the peer's machine.

<!-- given:
import torch
from p2pfl_torrent import Peer, PeerConfig
federate = {{"client_num": 1, "total_round_num": 1}}
alone = {{"federate": federate, "bittorrent": {{"enable": False}}, "storage": {{"run_dir": "DIR"}}}}
with Peer(PeerConfig.from_mapping(alone), torch.nn.Linear(4, 2)) as peer:
    peer.exchange(num_samples=1)
-->
```python
import json

with open("DIR/events.jsonl", encoding="utf-8") as lines:
    for event in map(json.loads, lines):
        if event["event"] == "RoundFinished":
            print(event["t"], event["report"]["completeness"])
```

## Events

Each line is an object with `t`, `event` (its kind) and the kind's own fields. After each start of
the peer the first line names the version of the format: `{encode_log_header(T).decode()}`.

New kinds and new fields may come at any time: ignore what you do not know. The version is raised if
a field is removed or changes its meaning.
"""

SAMPLES = """\
## Samples

Once a second in the first hour of a run, then less and less often. Counts begin at 0
when the peer starts. The last sample is taken after the peer has left.
"""

LINES = """\
## The exchange in lines

Each line of `chunk_exchange.log` has a time in UTC, a word, and `name=value` pairs.
`grep 'chunk round=3'` finds the chunks of a round, `grep -c ' refused '` counts bad blocks.
"""

FLEETS = """\
## Fleets

The run directory of a [testnet](../how-to/testnet.md) has those of its peers in `peers/NAME/run`.
`fleet.json` lists the peers. `fleet.jsonl` and `faults.jsonl` have a line for each thing that
happened to them. `p2pfl_torrent/runlog/fleet_files.py` describes their fields.
"""

_NAMES = {int: "integer", float: "number", str: "text", bool: "boolean", PeerId: "PeerId"}


def attributes(kind: type[Any]) -> Mapping[str, str]:
    """Return the description of each attribute in a class's docstring."""
    _, _, listed = inspect.cleandoc(kind.__doc__ or "").partition("Attributes:\n")
    found: dict[str, str] = {}
    for names, text in re.findall(r"^    (\w[\w, ]*): (.*(?:\n {8}.*)*)", listed, re.MULTILINE):
        for name in names.split(", "):
            found[name] = " ".join(text.split()).replace("``", "`").replace("None", "null")
    return found


USUAL_FIELDS = (
    "round", "total_rounds", "closed_by", "expected", "owners", "seconds", "metrics",
    "scores_before", "scores_after", "model_hash",
)  # fmt: skip
"""The fields of a round's report that are listed first."""


def type_name(hint: Any) -> str:
    """Name a type by its JSON, for readers who may not know Python."""
    if hint in _NAMES:
        return _NAMES[hint]
    choices = get_args(hint)
    if get_origin(hint) is Literal:
        return _NAMES[str]
    if get_origin(hint) in (Union, UnionType):
        return " or ".join("null" if c is NoneType else type_name(c) for c in choices)
    if get_origin(hint) is tuple:
        inner = choices[0]
        return f"list of {_linked(inner) if inner not in _NAMES else _NAMES[inner] + 's'}"
    if choices:
        return f"object of {type_name(choices[-1])}s by name"
    return _linked(hint)


def _linked(kind: type[Any]) -> str:
    return f"[{kind.__name__}](#{kind.__name__.lower()})"


def field_list(kind: type[Any], only: Sequence[str] = ()) -> Iterator[str]:
    """Yield a list of a class's fields; neighbours with the same description share an item."""
    hints, meanings = get_type_hints(kind), attributes(kind)
    names = only or [each.name for each in fields(kind)]
    for (hint, meaning), alike in groupby(names, lambda name: (hints[name], meanings[name])):
        yield f"- {', '.join(f'`{name}`' for name in alike)} ({type_name(hint)}): {meaning}"
    yield ""


def summary(kind: type[Any] | property) -> str:
    """Return the first paragraph of a docstring."""
    first = inspect.cleandoc(kind.__doc__ or "").partition("\n\n")[0]
    return " ".join(first.split()).replace("``", "`")


def section(kind: type[Any], *example: str) -> Iterator[str]:
    """Yield a section: the class's summary, an example and its fields."""
    yield f"### {kind.__name__}\n"
    yield f"{summary(kind)}\n"
    yield from (f"`{line}`\n" for line in example)
    yield from field_list(kind)


def report_section() -> Iterator[str]:
    """Yield the section on a round's report, which begins with the fields that most users need."""
    yield "### RoundReport\n"
    yield f"{summary(RoundReport)} `print(report)` gives [its line](reports.md#a-sites-own-lines)."
    yield "Most programs need no other fields than these:\n"
    yield from field_list(RoundReport, USUAL_FIELDS)
    yield "The others are for those who study transfers, aggregation or privacy:\n"
    others = [each.name for each in fields(RoundReport) if each.name not in USUAL_FIELDS]
    yield from field_list(RoundReport, others)


def properties(kind: type[Any]) -> Iterator[str]:
    """Yield a list of a class's properties, which are not in the logs."""
    yield "In Python, it also has these properties:\n"
    for name, each in vars(kind).items():
        if isinstance(each, property):
            yield f"- `{name}`: {summary(each)}"
    yield ""


def completed_line() -> str:
    """Return an example of the line for a complete update."""
    transfers = TransferTimer()
    transfers.handle_event(0.0, user_events.ManifestSeen(B, 1, B, 203, 55912))
    line = transfers.handle_event(0.412, user_events.ChunkReceived(B, 1, 7, 55912, 6, B))
    assert line is not None
    return line


def markdown() -> str:
    """Return the page."""
    parts = [INTRODUCTION]
    names: dict[str, str] = {A: "north", B: "south"}
    for event in EXAMPLES:
        named = user_events.with_site_names(event, names.__getitem__)
        parts += section(type(event), encode_event(T, named).decode())
    parts += [*report_section(), *properties(RoundReport)]
    parts += [*section(OwnerReport), *section(PrivacyLoss)]
    parts += [SAMPLES, *field_list(Sample), "## Snapshots\n", *section(PeerStatistics)]
    parts += [*section(SiteTable), *section(SiteRow)]
    parts += [*section(NeighbourStatistics), *section(UpdateProgress), *section(Ban)]
    parts += section(BytesByPurpose)
    lines = [line for event in EXAMPLES if (line := exchange_line(event)) is not None]
    lines.insert(2, completed_line())
    parts += [LINES, *(f"- `2026-12-17T05:59:42.620+00:00 {line}`" for line in lines), "", FLEETS]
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

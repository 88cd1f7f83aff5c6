"""Lists how the peers have adapted each round to the links, and why."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from itertools import groupby

from p2pfl_torrent.runlog.page.run_summary import RunSummary
from p2pfl_torrent.wording import name_order, named, ranges, sorted_names

HEADS = ("rounds", "peers", "choice", "rule", "because")
TABLES = {
    "Why averages were exact or lossy": {"averages": "averaged", "update": "offered"},
    "Why each peer averaged as much as it did": {"leads": "led", "uplink": "reported"},
}
"""The title of each table, and the subjects of its choices with a verb for each."""

CAPTION = (
    "The peer that averages a chunk for all is its lead. Layers are the lossy code of an update. "
    "Each rule is a function in p2pfl_torrent/core/adaptation/rules.py."
)


def choice_rows(run: RunSummary, verbs: Mapping[str, str]) -> list[tuple[str, ...]]:
    """Return a row for each choice, for all peers and consecutive rounds that have it in common."""
    peers: defaultdict[tuple[int, str, str, str], set[str]] = defaultdict(set)
    for peer in run.peers.values():
        for made in peer.choices:
            if made.subject in verbs:
                choice = f"{verbs[made.subject]} {made.choice}"
                peers[made.round, choice, made.rule, made.reason].add(peer.label)
    rounds: defaultdict[tuple[str, ...], list[int]] = defaultdict(list)
    for (round, *cells), labels in sorted(peers.items()):
        who = "all" if len(labels) == len(run.peers) > 1 else named(sorted_names(labels))
        rounds[(who, *cells)].append(round)
    rows = [
        ([round for _, round in consecutive], row)
        for row, numbers in rounds.items()
        for _, consecutive in groupby(enumerate(numbers), key=lambda each: each[1] - each[0])
    ]
    rows.sort(key=lambda each: (each[0], [*map(name_order, each[1])]))
    return [(ranges(numbers), *row) for numbers, row in rows]

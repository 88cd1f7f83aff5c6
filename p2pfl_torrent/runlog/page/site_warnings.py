"""Describes the warnings that the sites have logged."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator

from p2pfl_torrent.runlog.page.run_summary import RunSummary
from p2pfl_torrent.wording import printable, some_of, with_names

POOR_MODEL = frozenset(
    {
        "unlike statistics",
        "uncorrected",
        "outlier",
        "failed site",
        "trained outside",
        "copies of the weights",
        "unfrozen",
        "added",
    }
)
"""The topics of the warnings that can explain a poor model."""


def describe_warnings(run: RunSummary, topics: Collection[str] | None = None) -> Iterator[str]:
    """Yield each message once, with the sites that logged it; by default those of all topics."""
    sites: defaultdict[str, list[str]] = defaultdict(list)
    for label, peer in run.peers.items():
        for topic, message in peer.warnings.items():
            if topics is None or topic in topics:
                sites[message].append(label)
    for message, labels in sites.items():
        yield f"{some_of(labels)} warned: {printable(with_names(message, run.name_of))}"

"""The table of the pairs of peers that have used several connections."""

from __future__ import annotations

from p2pfl_torrent.runlog.page.run_summary import RunSummary
from p2pfl_torrent.wording import name_order, sorted_names

TITLE = "Parallel connections"
HEADS = ("peer", "other peer", "connections")
CAPTION = (
    "The most connections that a distant pair has had at once, also in a trial that it has given "
    "up. For a relayed pair, these lead to the relay. All other pairs have used one."
)


def connection_rows(run: RunSummary) -> list[tuple[str, str, str]]:
    """Return a row for each such pair."""
    most: dict[tuple[str, str], int] = {}
    for peer in run.peers.values():
        for sample in peer.samples:
            for neighbour, count in sample.connections.items():
                first, second = sorted_names((peer.label, run.name_of(neighbour)))
                most[first, second] = max(count, most.get((first, second), 0))
    pairs = sorted(most, key=lambda pair: [*map(name_order, pair)])
    return [(*pair, str(most[pair])) for pair in pairs]

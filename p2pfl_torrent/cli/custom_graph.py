"""Finds and describes the differences between a custom graph and the overlay that peers build."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pfl_torrent.core.terms.genesis import TopologyTerms
from p2pfl_torrent.wording import joined

MAX_LISTED = 20  # links in one sentence

Link = tuple[int, int]
"""The numbers of two members."""


@dataclass(frozen=True, slots=True)
class GraphChanges:
    """What peers change in a custom graph.

    Attributes:
        added: links that connect the parts of a graph that is not connected.
        made_mutual: links that only their first member lists.
    """

    added: Sequence[Link] = ()
    made_mutual: Sequence[Link] = ()

    def describe_added(
        self, graph: str = "topology.custom_graph", *, is_example: bool = False
    ) -> str:
        """Return a sentence about the added links; "" if there are none.

        Args:
            graph: what the sentence calls the graph.
            is_example: whether the real PeerIds are unknown, which decide where links are added.
        """
        if not self.added:
            return ""
        what = "a link" if len(self.added) == 1 else f"{len(self.added)} links"
        which = f", such as {_listed(self.added)}" if is_example else f": {_listed(self.added)}"
        return (
            f"{graph} is not connected, so the peers add {what}{which}. Connect its "
            f"{len(self.added) + 1} parts yourself, or run them as separate swarms."
        )

    def describe_made_mutual(self) -> str:
        """Return a sentence about the links that only one member lists; "" if there are none."""
        if not self.made_mutual:
            return ""
        return (
            "Every link works both ways, also where only one of its members lists it: "
            f"{_listed(self.made_mutual)}."
        )


def find_changes(terms: TopologyTerms, neighbours: Mapping[int, Sequence[int]]) -> GraphChanges:
    """Compare a custom graph with its overlay, given as each number's neighbours."""
    if terms.type != "custom":
        return GraphChanges()
    written = {(number, other) for number, others in terms.custom_graph for other in others}
    built = {(a, b) for a, others in neighbours.items() for b in others if a < b}
    return GraphChanges(
        added=sorted((a, b) for a, b in built - written if (b, a) not in written),
        made_mutual=sorted((a, b) for a, b in written if (b, a) not in written),
    )


def _listed(links: Sequence[Link]) -> str:
    more = [f"{len(links) - MAX_LISTED} more"] if len(links) > MAX_LISTED else []
    return joined([*(f"{a}-{b}" for a, b in links[:MAX_LISTED]), *more])

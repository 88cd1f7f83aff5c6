"""The routes by which updates become averages; ``federate.mode`` chooses one.

Each is a subclass of ``core.rounds.route.Route``. To add one, see docs/explanation/architecture.md.
"""

from __future__ import annotations

from p2pfl_torrent.core.genesis import Terms
from p2pfl_torrent.core.rounds.route import Route
from p2pfl_torrent.core.routes.committees import CommitteeRoute
from p2pfl_torrent.core.routes.everybody import EverybodyRoute
from p2pfl_torrent.core.routes.groups import GroupRoute
from p2pfl_torrent.core.routes.neighbours import FragmentRoute, NeighbourRoute

MODES: dict[str, type[Route]] = {
    "swarm": EverybodyRoute,
    "distributed": EverybodyRoute,  # another name for it in configurations
    "neighbour": NeighbourRoute,
    "fragment": FragmentRoute,
    "reduce": CommitteeRoute,
}


def route_of(terms: Terms) -> type[Route]:
    """The route on which a swarm has agreed."""
    route = MODES[terms.mode]
    return GroupRoute if route is CommitteeRoute and terms.topology.groups > 1 else route

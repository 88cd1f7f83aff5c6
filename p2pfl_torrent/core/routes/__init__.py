"""The routes by which updates become averages; ``federate.mode`` chooses one.

Each implements ``core.exchange.route.Route``. To add one, see docs/contributing/recipes.md.
"""

from p2pfl_torrent.core.exchange.route import Route
from p2pfl_torrent.core.routes.everybody import EverybodyRoute
from p2pfl_torrent.core.routes.neighbours import FragmentRoute, NeighbourRoute
from p2pfl_torrent.core.routes.reduce.committee_route import CommitteeRoute
from p2pfl_torrent.core.routes.reduce.group_route import GroupRoute
from p2pfl_torrent.core.routes.swarm import SwarmRoute
from p2pfl_torrent.core.terms.genesis import Terms

ROUTES: dict[str, type[Route]] = {
    "swarm": SwarmRoute,
    "distributed": SwarmRoute,  # another name for it in configurations
    "independent": EverybodyRoute,
    "neighbour": NeighbourRoute,
    "fragment": FragmentRoute,
    "reduce": CommitteeRoute,
}
MODES = {name: route.mode for name, route in ROUTES.items()}


def route_of(terms: Terms) -> type[Route]:
    """The route on which a swarm has agreed."""
    route = ROUTES[terms.mode]
    return GroupRoute if route is CommitteeRoute and terms.topology.groups > 1 else route

"""Registers the experiments' own topologies. Node 0 is peer-1, the fleet's first device."""

import networkx as nx

from p2pfl_torrent import register_topology


def wheel(members: int, round: int, seed: int) -> nx.Graph:
    """Return a ring whose members are also connected to node 0."""
    return nx.wheel_graph(members)


def regular(members: int, round: int, seed: int) -> nx.Graph:
    """Return a random graph in which every node has three neighbours."""
    return nx.random_regular_graph(3, members, seed=seed)


register_topology("wheel", wheel)
register_topology("regular", regular)

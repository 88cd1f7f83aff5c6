"""Computes the overlay: which members are neighbours.

Every peer computes the same overlay from the same roster and seed. The overlay depends only on the
current members, so peers need not agree on earlier ones. When a member joins or leaves, only edges
near it change. A random graph that is generated again, or a binary heap in which all later
positions shift by one, would replace most edges on every change.
"""

import hashlib
import itertools
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache

from msgspec.structs import replace

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.membership.groups import form_groups
from p2pfl_torrent.core.membership.member_table import MAX_MEMBERS
from p2pfl_torrent.core.membership.registered_topologies import (
    COMPARED_GRAPHS,
    NumberedGraph,
    draw_graph,
    hash_graphs,
    is_registered,
    misordered_nodes,
)
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import Terms, TopologyTerms
from p2pfl_torrent.wording import suggest

MESH_WINDOW = 8  # positions on a hash ring searched for a missing edge: nearly always enough

MAX_ADDED_EDGES = 16  # from hidden members to one open member of a mesh, which must serve them all

REDRAW_INTERVAL = 0.1
"""Minimum seconds between two overlays that a peer computes.

While many peers join at once, each overlay would lead to dials that the next one makes useless.
"""

HASH_CACHE_SIZE = 1 << 14  # each change of the roster needs nearly all the same hashes again

Neighbours = dict[PeerId, frozenset[PeerId]]


@lru_cache(HASH_CACHE_SIZE)
def seeded_hash(seed: int, peer: PeerId, label: str = "") -> bytes:
    """Hash a peer id with the swarm's seed and a label.

    All peers sort members by these hashes, so all of them build the same overlay.
    """
    return hashlib.sha256(seed.to_bytes(8, "big") + label.encode() + peer.encode()).digest()


def neighbours(
    roster: Sequence[PeerId], terms: TopologyTerms, seed: int, hidden: Collection[PeerId] = ()
) -> Neighbours:
    """Compute the neighbours of every member.

    The overlay is symmetric, without self loops, and connected. Only a star, a tree, groups and a
    custom graph without ``members`` depend on the order of the roster: its first member is the hub,
    the root, a delegate or number 1.

    Args:
        roster: the members in join order.
        hidden: those that cannot be dialled. An edge between two of them may need a relay, so they
            come last in a star or tree, and get an open neighbour in a mesh.

    Raises:
        ConfigError: the topology type is unknown.
    """
    build = _BUILDERS.get(terms.type)
    if build is None:
        raise ConfigError(_unknown_type(terms.type))
    if terms.type in ("star", "tree"):
        roster = sorted(roster, key=lambda peer: peer in hidden)
    graph = _Graph(roster, build(roster, terms, seed))
    if terms.type == "mesh" and hidden:
        _add_open_neighbours(graph, _hash_ring(roster, seed, "open"), hidden)
    return {peer: frozenset(graph.adjacent[peer]) for peer in roster}


def round_overlay(
    roster: Sequence[PeerId], terms: Terms, round: int, hidden: Collection[PeerId] = ()
) -> Neighbours:
    """Compute the neighbours of every member in a round, also for a registered topology.

    Any round may be asked for, such as one after the last, or one that another peer names. So if a
    registered function fails, the members form a chain. A peer that begins such a round stops.

    Args:
        terms: with the whole topology, and not only its hash.
    """
    topology = terms.topology
    client_num = terms.rounds.client_num
    try:
        drawn = topology_of_round(topology, terms.seed, round, client_num, len(roster))
    except ConfigError:
        drawn = replace(topology, type="custom")
    return neighbours(roster, drawn, overlay_seed(terms.seed, topology, round), hidden)


def topology_of_round(
    terms: TopologyTerms, seed: int, round: int, client_num: int, live: int = 0
) -> TopologyTerms:
    """Return a registered topology as the custom graph of a round, and any other one unchanged.

    Args:
        live: the number of live members. The graph grows with it, but does not shrink.

    Raises:
        ConfigError: the registered function fails.
    """
    if not is_registered(terms.type):
        return terms
    first_round = 1 + (max(0, round - 1) // terms.redraw * terms.redraw if terms.redraw else 0)
    graph_seed = _graph_seed(seed, terms, round)

    def drawn_for(members: int) -> TopologyTerms:
        graph = draw_graph(terms.type, members, first_round, graph_seed)
        return replace(terms, type="custom", custom_graph=graph)

    if live > client_num and not terms.members:
        with suppress(ConfigError):  # a newcomer must not stop the swarm; it is linked to the graph
            return drawn_for(live)
    return drawn_for(len(terms.members) or client_num)


def hash_first_graphs(terms: TopologyTerms, seed: int, client_num: int, rounds: int) -> str:
    """Return the hash of a registered topology's first graphs; "" for other topologies.

    Raises:
        ConfigError: the function fails for one of these graphs that a run of ``rounds`` needs.
    """
    if not is_registered(terms.type):
        return ""

    def graph_of(round: int) -> NumberedGraph:
        try:
            return topology_of_round(terms, seed, round, client_num).custom_graph
        except ConfigError:
            if round <= rounds:
                raise
            return ()

    return hash_graphs(map(graph_of, _first_draws(terms)))


def first_disconnected_round(terms: TopologyTerms, seed: int, client_num: int, rounds: int) -> int:
    """Return the first round in which a registered topology is not connected; 0 if none is found.

    Only the graphs of ``hash_first_graphs`` are looked at, with the same errors.
    """
    if not is_registered(terms.type):
        return 0
    for round in itertools.takewhile(lambda round: round <= rounds, _first_draws(terms)):
        graph = _Graph(())
        for number, others in topology_of_round(terms, seed, round, client_num).custom_graph:
            graph.adjacent[PeerId(str(number))] = {PeerId(str(other)) for other in others}
        if len(graph.components()) > 1:
            return round
    return 0


def first_misordered_nodes(
    terms: TopologyTerms, seed: int, client_num: int
) -> tuple[str, str] | None:
    """Return ``misordered_nodes`` of a registered topology's first graph; None for other ones."""
    if not is_registered(terms.type):
        return None
    members = len(topology_of_round(terms, seed, 1, client_num).custom_graph)
    return misordered_nodes(terms.type, members, 1, _graph_seed(seed, terms, 1))


def _graph_seed(seed: int, terms: TopologyTerms, round: int) -> int:
    return overlay_seed(seed, terms, round) % 2**32  # NumPy's RandomState takes no more


def _first_draws(terms: TopologyTerms) -> range:
    """Return the rounds in which the graphs that peers compare are drawn."""
    return (
        range(1, COMPARED_GRAPHS * terms.redraw + 1, terms.redraw) if terms.redraw else range(1, 2)
    )


def min_neighbours(terms: TopologyTerms, client_num: int) -> int:
    """Return how many neighbours every member has at least; in a mesh, a few may have fewer."""
    others = client_num - 1
    if terms.type == "custom":
        roster = [PeerId(member) for member in terms.members]
        roster = roster or [PeerId(str(n)) for n in range(min(client_num, MAX_MEMBERS))]
        return min((len(near) for near in neighbours(roster, terms, 0).values()), default=0)
    if terms.type == "groups" and terms.groups == 1:
        return others
    wanted = {"full": others, "mesh": max(2, terms.connections), "ring": 2}.get(terms.type, 1)
    return min(others, wanted)


def overlay_seed(seed: int, terms: TopologyTerms, round: int) -> int:
    """Return the seed of a round's overlay, which changes every ``terms.redraw`` rounds.

    New neighbours spread what only a few links carry (Epidemic Learning, de Vos et al., NeurIPS
    2023).
    """
    if not terms.redraw:
        return seed
    epoch = max(0, round - 1) // terms.redraw
    digest = hashlib.sha256(f"overlay {seed} {epoch}".encode()).digest()
    return int.from_bytes(digest[:6], "big")


def validate_topology(terms: TopologyTerms, client_num: int) -> None:
    """Check a topology from a user's configuration.

    Raises:
        ConfigError: the message names the wrong key and its possible values.
    """
    if terms.type not in _BUILDERS and not is_registered(terms.type):
        raise ConfigError(_unknown_type(terms.type))
    if terms.type == "custom" and not terms.custom_graph:
        raise ConfigError(
            "topology.custom_graph is empty: for a custom topology list each member's neighbours, "
            "such as 1: [2, 3]."
        )
    if terms.type != "custom" and not is_registered(terms.type):
        return
    if len(set(terms.members)) != len(terms.members):
        raise ConfigError("topology.members lists a peer id twice: each number needs its own peer")
    size, source = (
        (len(terms.members), "topology.members has")
        if terms.members
        else (client_num, "federate.client_num is")
    )
    for position, others in terms.custom_graph:
        for number in (position, *others):
            if not 1 <= number <= size:
                highest = max(max(each, *near, 0) for each, near in terms.custom_graph)
                may_grow = number > size and not terms.members and highest <= MAX_MEMBERS
                other_way = f"set federate.client_num to {highest}, or " if may_grow else ""
                raise ConfigError(
                    f"topology.custom_graph names member {number}, but {source} {size}: "
                    f"{other_way}use numbers from 1 to {size}"
                )
        if position in others:
            raise ConfigError(
                f"topology.custom_graph makes member {position} its own neighbour: remove it there"
            )


def diameter(overlay: Mapping[PeerId, Iterable[PeerId]]) -> int:
    """Return the diameter of a connected overlay: the largest distance of two members, in hops."""
    most_hops = 0
    for start in overlay:
        reached, frontier, hops = {start}, {start}, -1
        while frontier:
            hops += 1
            frontier = set().union(*(overlay[peer] for peer in frontier)) - reached
            reached |= frontier
        most_hops = max(most_hops, hops)
    return most_hops


def connected_neighbours(overlay: Neighbours, member: PeerId, start: PeerId) -> list[PeerId]:
    """Return the neighbours of a member that ``start`` reaches without that member, sorted."""
    near = overlay.get(member, frozenset())
    reached = {member, start}
    frontier = {start}
    while frontier and not near <= reached:
        frontier = set().union(*(overlay.get(peer, ()) for peer in frontier)) - reached
        reached |= frontier
    return sorted(near & reached)


# --- the topologies --------------------------------------------------------------------------

_Edge = tuple[PeerId, PeerId]


class _Graph:
    """An undirected graph without self loops."""

    def __init__(self, members: Iterable[PeerId], edges: Iterable[_Edge] = ()) -> None:
        self.adjacent: dict[PeerId, set[PeerId]] = {peer: set() for peer in members}
        for a, b in edges:
            self.connect(a, b)

    def connect(self, a: PeerId, b: PeerId) -> None:
        self.adjacent[a].add(b)
        self.adjacent[b].add(a)

    def degree(self, peer: PeerId) -> int:
        return len(self.adjacent[peer])

    def edges(self) -> list[_Edge]:
        return [(a, b) for a, others in self.adjacent.items() for b in others if a < b]

    def components(self) -> list[set[PeerId]]:
        """Return the connected components."""
        components: list[set[PeerId]] = []
        remaining = set(self.adjacent)
        while remaining:
            component: set[PeerId] = set()
            reached = {remaining.pop()}
            while reached:
                component |= reached
                reached = set().union(*(self.adjacent[peer] for peer in reached)) - component
            components.append(component)
            remaining -= component
        return components


def _star(roster: Sequence[PeerId], terms: TopologyTerms, seed: int) -> list[_Edge]:
    return [(roster[0], peer) for peer in roster[1:]]


def _full(roster: Sequence[PeerId], terms: TopologyTerms, seed: int) -> list[_Edge]:
    return [(a, b) for i, a in enumerate(roster) for b in roster[:i]]


def _groups(roster: Sequence[PeerId], terms: TopologyTerms, seed: int) -> list[_Edge]:
    return list(form_groups(tuple(roster), terms, seed).edges())


def _ring(roster: Sequence[PeerId], terms: TopologyTerms, seed: int) -> list[_Edge]:
    return _ring_edges(_hash_ring(roster, seed, "ring"))


def _hash_ring(roster: Iterable[PeerId], seed: int, label: str) -> list[PeerId]:
    return sorted(roster, key=lambda peer: seeded_hash(seed, peer, label))


def _ring_edges(ring: Sequence[PeerId]) -> list[_Edge]:
    return [(a, b) for a, b in zip(ring, (*ring[1:], *ring[:1]), strict=True) if a != b]


def _tree(roster: Sequence[PeerId], terms: TopologyTerms, seed: int) -> list[_Edge]:
    """Build a digital search tree in heap order: parents joined before their children.

    Every member starts at the root, follows the digits of its hash (in base ``arity``) and takes
    the first free position. A new member is therefore a leaf, a leaf that leaves removes one edge,
    and an inner member is replaced from below along a single path. The depth stays near log(n).
    """
    arity = terms.arity
    if arity == 1:
        return list(itertools.pairwise(roster))
    edges: list[_Edge] = []
    members: dict[tuple[int, ...], PeerId] = {}
    for peer in roster:
        path: tuple[int, ...] = ()
        digits = int.from_bytes(seeded_hash(seed, peer, "tree"), "big")
        parent: PeerId | None = None
        while path in members:
            parent = members[path]
            digits, digit = divmod(digits, arity)
            path = (*path, digit)
        members[path] = peer
        if parent is not None:
            edges.append((parent, peer))
    return edges


def _mesh(roster: Sequence[PeerId], terms: TopologyTerms, seed: int) -> list[_Edge]:
    """Combine several hash rings, and add single edges between members that still have too few.

    The first ring connects all members. When a member leaves, two edges of each ring disappear and
    one is added.
    """
    connections = max(2, terms.connections)  # with fewer, only two members could be connected
    if len(roster) <= connections + 1:
        return _full(roster, terms, seed)
    rings = [_hash_ring(roster, seed, f"mesh {turn}") for turn in range(connections // 2)]
    graph = _Graph(roster, itertools.chain.from_iterable(map(_ring_edges, rings)))
    ring = _hash_ring(roster, seed, "mesh last")
    window = min(max(MESH_WINDOW, connections), len(ring) - 1)
    wrapped_ring = ring + ring[:window]
    # Few or none if ``connections`` is even, and all members if it is odd.
    lacking_edges = {peer for peer in ring if graph.degree(peer) < connections}
    pairs = {
        (a, b) if a < b else (b, a)
        for i, a in enumerate(ring)
        if a in lacking_edges
        for b in wrapped_ring[i + 1 : i + 1 + window]
        if b in lacking_edges
    }
    for a, b in sorted(pairs, key=lambda pair: _pair_rank(seed, *pair)):
        if max(graph.degree(a), graph.degree(b)) < connections:
            graph.connect(a, b)  # has no effect if they are neighbours already
    return graph.edges()


def _add_open_neighbours(graph: _Graph, ring: Sequence[PeerId], hidden: Collection[PeerId]) -> None:
    """Connect each hidden member without an open neighbour to the open one with the fewest edges.

    Of several, the first on the ring is chosen.
    """
    room = {peer: MAX_ADDED_EDGES for peer in ring if peer not in hidden}
    for peer in ring:
        if room and peer in hidden and all(other in hidden for other in graph.adjacent[peer]):
            chosen = min(room, key=graph.degree)
            graph.connect(peer, chosen)
            room[chosen] -= 1
            if not room[chosen]:
                del room[chosen]


@lru_cache(HASH_CACHE_SIZE)
def _pair_rank(seed: int, a: PeerId, b: PeerId) -> bytes:
    return hashlib.sha256(f"{seed} mesh {a} {b}".encode()).digest()


def _custom(roster: Sequence[PeerId], terms: TopologyTerms, seed: int) -> list[_Edge]:
    """Build the user's graph of the members that are present, and connect its components."""
    numbered = [PeerId(member) for member in terms.members] or list(roster)
    present = set(roster)
    graph = _Graph(roster)
    for position, others in terms.custom_graph:
        for other in others:
            if max(position, other) <= len(numbered) and min(position, other) >= 1:
                a, b = numbered[position - 1], numbered[other - 1]
                if a != b and a in present and b in present:
                    graph.connect(a, b)
    _connect(graph, lambda peer: seeded_hash(seed, peer, "repair"))
    return graph.edges()


def _connect(graph: _Graph, rank: Callable[[PeerId], bytes]) -> None:
    """Chain the components of a graph by their members with the fewest edges."""
    components = sorted(
        (sorted(component, key=rank) for component in graph.components()),
        key=lambda component: rank(component[0]),
    )
    for component, following in itertools.pairwise(components):
        a = min(component, key=lambda peer: (graph.degree(peer), rank(peer)))
        b = min(following, key=lambda peer: (graph.degree(peer), rank(peer)))
        graph.connect(a, b)


_BUILDERS: dict[str, Callable[[Sequence[PeerId], TopologyTerms, int], list[_Edge]]] = {
    "star": _star,
    "ring": _ring,
    "mesh": _mesh,
    "tree": _tree,
    "full": _full,
    "groups": _groups,
    "custom": _custom,
}


def _unknown_type(name: str) -> str:
    return f"topology.type {name!r} is unknown: {suggest(name, _BUILDERS)}"

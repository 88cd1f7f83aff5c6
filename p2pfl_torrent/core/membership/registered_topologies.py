"""Topologies that a program registers: functions that return a graph.

Each peer calls the function itself. The genesis has a hash of its first graphs, so that peers whose
functions differ do not form one swarm.
"""

import hashlib
import itertools
import re
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Any, Protocol, runtime_checkable

from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.parsing.user_input import match_word
from p2pfl_torrent.core.terms.topology_names import BUILT_IN

MAX_NAME = 64  # characters of a topology's name, which appears in the genesis and in logs

COMPARED_GRAPHS = 64
"""Graphs whose hash peers compare. Their number is fixed, since a restart may add rounds."""

NumberedGraph = tuple[tuple[int, tuple[int, ...]], ...]
"""Each member's number, from 1, with those of its neighbours, as ``TopologyTerms.custom_graph``."""


@runtime_checkable
class Graph(Protocol):
    """The part of ``networkx.Graph`` that peers use."""

    @property
    def nodes(self) -> Iterable[Any]: ...

    def neighbors(self, node: Any, /) -> Iterable[Any]: ...

    def is_directed(self) -> bool: ...


GraphFunction = Callable[[int, int, int], Graph]
"""(members, round, seed) -> a graph with one node for each member."""

_functions: dict[str, GraphFunction] = {}


def register_topology(name: str, function: GraphFunction) -> None:
    """Add a function to the values that ``topology.type`` can have in this process.

    ``function(members, round, seed)`` returns an undirected networkx graph with one node for each
    member. The graph must depend only on these arguments, and every peer of a swarm must register
    the same function. With ``topology.redraw``, the round and the seed change every so many rounds.

    Raises:
        ConfigError: the name is taken, empty or too long, or the function cannot be called.
    """
    if not 1 <= len(name) <= MAX_NAME:
        raise ConfigError(f"A topology's name has 1 to {MAX_NAME} characters, not {len(name)}.")
    if (known := match_word(name, topology_names())) in topology_names():
        raise ConfigError(f"Topology {known!r} exists already: choose another name.")
    if not callable(function):
        raise ConfigError(
            f"Topology {name!r} cannot be called: pass a function of (members, round, seed) that "
            "returns the graph."
        )
    _functions[name] = function


def topology_names() -> tuple[str, ...]:
    """Return the values that ``topology.type`` can have."""
    return *BUILT_IN, *_functions


def is_registered(name: str) -> bool:
    """Whether the topology was registered by the user."""
    return name in _functions


def draw_graph(name: str, members: int, round: int, seed: int) -> NumberedGraph:
    """Return the graph of a registered function, with its nodes numbered in ascending order.

    Raises:
        ConfigError: the function raises an exception, returns no graph of the members, or returns
            another graph when it is called again.
    """
    try:
        return _draw_twice(_functions[name], members, round, seed)
    except _WrongGraphError as error:
        raise ConfigError(
            f"The function of topology {name!r}, for {members} members in round {round}, {error}."
        ) from error.__cause__


def misordered_nodes(name: str, members: int, round: int, seed: int) -> tuple[str, str] | None:
    """Return two nodes that are text and sort against their numbers, such as "10" and "2".

    Returns None if there are none. ``draw_graph`` must have accepted these arguments.
    """
    nodes = _functions[name](members, round, seed).nodes
    for first, second in itertools.pairwise(sorted(n for n in nodes if isinstance(n, str))):
        if _natural_order(first) > _natural_order(second):
            return first, second
    return None


def _natural_order(text: str) -> list[str | int]:
    return [int(part) if part.isdecimal() else part for part in re.split(r"(\d+)", text)]


def hash_graphs(graphs: Iterable[NumberedGraph]) -> str:
    """Return a hex hash of graphs."""
    digest = hashlib.sha256()
    for graph in graphs:
        digest.update(repr(graph).encode())
    return digest.hexdigest()


class _WrongGraphError(Exception):
    """The text says what a function did, and what to do about it."""


@lru_cache(4)  # several parts of a peer need the graphs of this round and the next
def _draw_twice(function: GraphFunction, members: int, round: int, seed: int) -> NumberedGraph:
    graph = _draw(function, members, round, seed)
    if _draw(function, members, round, seed) != graph:
        raise _WrongGraphError(
            "returned two different graphs, so peers would not agree on their neighbours: take all "
            "randomness from its argument seed, and keep nothing between calls"
        )
    return graph


def _draw(function: GraphFunction, members: int, round: int, seed: int) -> NumberedGraph:
    try:
        graph: object = function(members, round, seed)
    except Exception as error:
        raise _WrongGraphError(
            f"raised {type(error).__name__} ({error}): make it return a graph for these arguments"
        ) from error
    if not isinstance(graph, Graph):
        raise _WrongGraphError(f"returned {quoted(graph)}: make it return a networkx.Graph")
    if graph.is_directed():
        raise _WrongGraphError(
            "returned a directed graph, but every link works both ways: return its to_undirected()"
        )
    try:
        numbers = {node: number for number, node in enumerate(sorted(graph.nodes), 1)}
    except TypeError:
        raise _WrongGraphError("returned nodes that cannot be sorted: use numbers") from None
    if len(numbers) != members:
        raise _WrongGraphError(
            f"returned a graph of {len(numbers)} nodes: give it one node for each member"
        )
    return tuple(
        (number, tuple(sorted({numbers[other] for other in graph.neighbors(node)} - {number})))
        for node, number in numbers.items()
    )

"""Registered topologies: what their functions get, what peers make of the graphs, and mistakes."""

import networkx as nx
import pytest

from p2pfl_torrent import ConfigError, PeerConfig, register_topology
from p2pfl_torrent.config import config_warnings
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.config.term_differences import explain_differences
from p2pfl_torrent.core.membership.overlay_topology import round_overlay
from p2pfl_torrent.core.membership.registered_topologies import draw_graph
from tests.test_config import SPEC

pytestmark = pytest.mark.usefixtures("no_topologies")

PEERS = [f"12D3KooW{letter * 44}" for letter in "ABCDEFGH"]


def regular(members, round, seed):
    return nx.random_regular_graph(3, members, seed=seed)


def terms_of(**values):
    usual = {"topology.type": "own", "federate.client_num": 6, "federate.total_round_num": 5}
    config = PeerConfig.from_mapping(usual).with_values(**values)
    return swarm_terms(config, SPEC)


def graph_of(roster, terms, round=1):
    overlay = round_overlay(roster, terms, round)
    return nx.relabel_nodes(
        nx.Graph({peer: list(near) for peer, near in overlay.items()}), PEERS.index
    )


def test_redraw_says_for_which_rounds_the_function_is_asked():
    asked = set()
    register_topology("own", lambda *args: asked.add(args) or nx.cycle_graph(args[0]))
    graph_of(PEERS[:6], terms_of(swarm__seed=7), round=4)
    assert asked == {(6, 1, 7)}
    asked.clear()
    graph_of(PEERS[:6], terms_of(topology__redraw=3), round=500)
    assert {round for _, round, _ in asked} == {*range(1, 192, 3), 499}
    assert len({seed for *_, seed in asked if seed < 2**32}) == len(asked)


def test_nodes_are_numbered_in_ascending_order():
    register_topology("own", lambda *_: nx.grid_2d_graph(2, 3))
    assert set(graph_of(PEERS[:6], terms_of())[1]) == {0, 2, 4}


def test_listed_members_keep_their_nodes_when_others_die():
    register_topology("own", lambda members, *_: nx.cycle_graph(members))
    terms = terms_of(topology__members=PEERS[:6])
    assert nx.utils.edges_equal(graph_of(PEERS[4::-1], terms).edges, nx.path_graph(5).edges)
    halves = graph_of([PEERS[k] for k in (0, 1, 3, 4)], terms)
    assert nx.is_tree(halves)
    assert halves.has_edge(0, 1)
    assert halves.has_edge(3, 4)


def test_the_graph_grows_with_newcomers_if_the_function_allows_it():
    register_topology("own", regular)
    terms = terms_of()
    assert {degree for _, degree in graph_of(PEERS, terms).degree} == {3}
    odd = graph_of(PEERS[:7], terms)  # no graph of seven nodes has three edges at each
    assert odd.degree[6] == 1
    assert nx.utils.graphs_equal(odd.subgraph(range(6)), graph_of(PEERS[:6], terms))


def test_a_function_need_not_know_rounds_after_the_last():
    graphs = [nx.cycle_graph(6)] * 5
    register_topology("own", lambda _, round, __: graphs[round - 1])
    terms = terms_of(topology__redraw=1)
    assert terms.is_compatible(terms_of(topology__redraw=1, federate__total_round_num=2))
    assert nx.is_connected(graph_of(PEERS[:6], terms, round=2**40))
    with pytest.raises(ConfigError, match="for 6 members in round 6, raised IndexError"):
        terms_of(topology__redraw=1, federate__total_round_num=6)


def test_peers_with_other_graphs_have_other_terms(no_topologies):
    register_topology("own", regular)
    ours = terms_of(topology__redraw=1)
    assert explain_differences(ours, terms_of(topology__redraw=1, swarm__seed=3)) == (
        f"swarm.seed is {ours.seed} here and 3 there"
    )
    no_topologies.clear()
    register_topology(
        "own", lambda members, round, seed: regular(members, round, seed + (round == 60))
    )
    theirs = terms_of(topology__redraw=1)
    assert not ours.is_compatible(theirs)
    assert explain_differences(ours, theirs).startswith("the function of topology 'own' returns")
    assert ours.topology.hashed() != theirs.topology.hashed()


@pytest.mark.parametrize(
    ("graph", "sentence"),
    [
        (None, "make it return a networkx.Graph"),
        (nx.cycle_graph(6, nx.DiGraph), "directed graph"),
        (nx.cycle_graph(5), "graph of 5 nodes"),
        (nx.cycle_graph([0, 1, 2, 3, 4, "hub"]), "cannot be sorted"),
    ],
)
def test_a_wrong_graph_is_refused(graph, sentence):
    register_topology("own", lambda *_: graph)
    with pytest.raises(ConfigError, match=sentence):
        terms_of()


@pytest.mark.parametrize(
    ("values", "sentence"),
    [
        ({"federate__mode": "reduce"}, "full or groups"),
        ({"federate__mode": "neighbour", "federate__aggregator": "fedmedian"}, "1 neighbour gets"),
        ({"topology__custom_graph": {1: [2]}}, "topology.custom_graph is given"),
        ({"topology__members": PEERS[:1] * 6}, "twice"),
        ({"topology__type": "onw"}, "or own, or register it first"),
    ],
)
def test_settings_that_do_not_fit_are_refused(values, sentence):
    register_topology("own", lambda members, *_: nx.path_graph(members))
    with pytest.raises(ConfigError, match=sentence):
        terms_of(**values)


@pytest.mark.parametrize(
    ("name", "function"), [("Ring", regular), ("", regular), ("own", nx.Graph())]
)
def test_a_taken_name_or_a_graph_cannot_be_registered(name, function):
    with pytest.raises(ConfigError):
        register_topology(name, function)


@pytest.mark.parametrize(
    ("node", "hub"), [(int, 2), ("{:02}".format, 2), (str, 5), ("site-{}".format, 5)]
)
def test_text_nodes_keep_their_order_with_a_warning_if_their_numbers_have_another(node, hub):
    register_topology("file", lambda *_: nx.star_graph([node(k) for k in (2, 1, *range(3, 13))]))
    config = PeerConfig.from_mapping({"topology.type": "file", "federate.client_num": 12})
    assert dict(draw_graph("file", 12, 1, 0))[1] == (hub,)
    assert any("nodetype=int" in warning for warning in config_warnings(config)) == (hub != 2)

"""Turns the arguments of ``demo`` into the configuration of its peers."""

import os
from argparse import Namespace
from pathlib import Path
from typing import Any

import msgspec

from p2pfl_torrent.cli.arguments import MAX_DEMO_PEERS
from p2pfl_torrent.cli.training_task import configured_recipe
from p2pfl_torrent.config import PeerConfig, TaskSection, coerce, read_yaml
from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.core.errors import ConfigError

DEFAULT_PEERS = 6


def demo_config(arguments: Namespace) -> PeerConfig:
    """Return the configuration that all peers share.

    Raises:
        ConfigError: the arguments contradict each other, the recipe does not exist, or the graph
            is invalid.
    """
    topology, graph = _topology(arguments)
    peers = _peers(arguments, graph)
    task: dict[str, Any] = _given(
        download=arguments.download,
        recipe=arguments.recipe,
        data_root=arguments.data and str(Path(os.path.expanduser(arguments.data)).absolute()),
        partition=arguments.partition,
        epochs=arguments.epochs,
    )
    recipe = configured_recipe(TaskSection(**task))
    # The processes share few cores, so an epoch may take up to three times as long as alone.
    training = 3 * recipe.epochs * recipe.epoch_seconds
    return PeerConfig.from_mapping(
        {
            "swarm": {"name": "demo", "seed": arguments.seed},
            "federate": {
                **_given(aggregator=arguments.aggregator, mode=arguments.mode),
                "client_num": peers,
                "total_round_num": arguments.rounds or recipe.rounds,
                # All processes start at once and slow each other down, so allow time per peer.
                "join_timeout": 60.0 + 5.0 * peers,
                "train_timeout": 60.0 + 5.0 * peers + training,
            },
            "topology": {
                "custom_graph": graph,
                **_given(type=topology, connections=arguments.connections),
            },
            "bittorrent": {
                "timeout": arguments.deadline or 30.0 + peers + training,
                "linger": 5.0,
                **_given(announcements=arguments.announcements),
            },
            "chunk": _given(importance_method=arguments.importance),
            "task": task,
        }
    )


def _given(**values: object) -> dict[str, Any]:
    """Return the values of the options that were given."""
    return {name: value for name, value in values.items() if value}


def max_demo_seconds(arguments: Namespace, config: PeerConfig) -> float:
    """Return the demo's time limit in seconds: by default, the most that its rounds can take."""
    if arguments.timeout:
        return float(arguments.timeout)
    federate, torrent = config.federate, config.bittorrent
    per_round = federate.train_timeout + 2 * torrent.timeout  # the deadline may be extended once
    return federate.join_timeout + federate.total_round_num * per_round + torrent.linger


def topology_name(config: PeerConfig) -> str:
    """Return a short name of the configured overlay, such as ``mesh of 3``."""
    kind = config.topology_type()
    return f"mesh of {config.topology.connections}" if kind == "mesh" else kind


def describe_setup(config: PeerConfig, slow_peer: str, slow_link: float) -> str:
    """Return what a demo with a slow link is about to show."""
    parts = [f"topology {topology_name(config)}", f"deadline {config.deadline:g} s"]
    if config.importance != "auto":
        parts.append(f"chunks ranked by {config.importance}")
    if config.bittorrent.announcements == "pubsub" and config.federate.mode == "swarm":
        parts.append("announcements over pubsub")
    return (
        f"{config.peers} peers meet at a bootstrap node: {', '.join(parts)}. "
        f"{slow_peer} can send only {slow_link * 1000:,g} kbit/s."
    )


def read_graph(path: Path) -> dict[int, list[int]]:
    """Read each peer's neighbours from a YAML file.

    The graph may stand alone in the file or under ``topology.custom_graph``.

    Raises:
        ConfigError: the file cannot be read, or is not such a graph.
    """
    data = read_yaml(path)
    for key in ("topology", "custom_graph"):
        if isinstance(data, dict) and key in data:
            data = data[key]
    try:
        graph = msgspec.convert(coerce(data, dict[int, list[int]]), prepared(dict[int, list[int]]))
    except msgspec.ValidationError as error:
        raise ConfigError(f"{path} must hold lines such as '1: [2, 3]' ({error}).") from error
    return graph


def _topology(arguments: Namespace) -> tuple[str, dict[int, list[int]]]:
    """Return the type of the overlay, empty if the mode chooses it, and a custom graph."""
    usual = "full" if arguments.mode == "reduce" else "mesh"
    if arguments.mode in (None, "auto") and not arguments.connections:
        usual = ""
    topology = arguments.topology or ("custom" if arguments.graph else usual)
    if arguments.graph and topology != "custom":
        raise ConfigError(
            f"--graph cannot be combined with --topology {topology}: leave one of them out."
        )
    if topology == "custom" and not arguments.graph:
        raise ConfigError(
            "--topology custom needs --graph FILE: YAML with each peer's neighbours, such as "
            "1: [2, 3]."
        )
    if arguments.connections and topology != "mesh":
        raise ConfigError(
            f"--connections is only for a mesh, and the topology is {topology}: leave it out."
        )
    return topology, read_graph(Path(arguments.graph)) if arguments.graph else {}


def _peers(arguments: Namespace, graph: dict[int, list[int]]) -> int:
    if not arguments.graph:
        return arguments.peers or DEFAULT_PEERS
    peers = max({*graph, *(other for others in graph.values() for other in others)}, default=0)
    if not 2 <= peers <= MAX_DEMO_PEERS:
        raise ConfigError(
            f"{arguments.graph} has {peers} peers: a demo takes 2 to {MAX_DEMO_PEERS}, "
            "numbered from 1."
        )
    if arguments.peers and arguments.peers != peers:
        raise ConfigError(
            f"--peers says {arguments.peers}, but {arguments.graph} has {peers} peers: leave "
            "--peers out."
        )
    return peers

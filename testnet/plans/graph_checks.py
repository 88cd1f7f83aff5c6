"""Finds where the graph of a fleet differs from the custom graph that its user has written."""

from __future__ import annotations

from collections.abc import Iterator

from p2pfl_torrent.cli.commands.topology_command import build_overlay
from p2pfl_torrent.cli.custom_graph import GraphChanges
from p2pfl_torrent.wording import printable
from testnet.plans.description import Fleet, peer_config


def graph_changes(fleet: Fleet) -> GraphChanges:
    """Return what the fleet's peers change in round 1, if the given keys have a custom graph."""
    config = peer_config(fleet, fleet.name)
    if config.topology_type() != "custom":
        return GraphChanges()
    from p2pfl_torrent.peer.rehearsal_keys import RehearsalKeys  # libp2p takes a second to load

    keys = RehearsalKeys.load()
    members = [keys.peer_id(number) for number in range(1, fleet.peers + 1)]
    return build_overlay(config.with_values(topology__members=members), 1).changes


def find_graph_problems(fleet: Fleet) -> Iterator[str]:
    """Yield a sentence on added links, and on a site whose number in the graph changes."""
    if added := graph_changes(fleet).describe_added():
        yield added
    for number in range(1, len(fleet.workload.site_files) + 1):
        keys = fleet.workload.given_keys(number)
        site = keys.get("swarm.site", "")
        peer_id = keys.get("swarm.sites", {}).get(site)
        members = keys.get("topology.members", [])
        if peer_id in members and members.index(peer_id) + 1 != number:
            yield (
                f"{printable(site)} is number {members.index(peer_id) + 1} in topology.members, "
                f"but here it is peer-{number}, and so number {number} of the graph. Give each "
                "site's file its number as task.part."
            )
            return

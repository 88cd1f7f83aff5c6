"""Describes a fleet's graph: its centre, and how it differs from the user's custom graph."""

from collections.abc import Iterator

from p2pfl_torrent.cli.commands.topology_command import build_overlay
from p2pfl_torrent.cli.custom_graph import GraphChanges
from p2pfl_torrent.core.membership.roster import first_roster
from p2pfl_torrent.wording import printable
from testnet.plans.description import Fleet, peer_config
from testnet.plans.fleet_keys import peer_ids
from testnet.plans.plan import Plan
from testnet.sites import KINDS

FIRST_PLACES = {"star": "centre of the star", "tree": "root of the tree"}


def describe_centre(fleet: Fleet, plan: Plan) -> str:
    """Name the device at the centre of a star or the root of a tree; "" for other graphs."""
    config = peer_config(fleet, fleet.name)
    if (place := FIRST_PLACES.get(config.topology_type())) is None:
        return ""
    members = peer_ids(fleet.peers, has_virtual_keys=fleet.has_virtual_keys)
    by_id = dict(zip(members, plan.peers, strict=True))
    roster = [by_id[member] for member in first_roster(members, config.swarm.seed)]
    dialable = [peer for peer in roster if not peer.site or KINDS[peer.site].forwards]
    first = (dialable or roster)[0]
    return f"With this seed, the {place} is {first.name} ({first.device})."


def graph_changes(fleet: Fleet) -> GraphChanges:
    """Return what the fleet's peers change in round 1, if the given keys have a custom graph."""
    config = peer_config(fleet, fleet.name)
    if config.topology_type() != "custom":
        return GraphChanges()
    members = peer_ids(fleet.peers, has_virtual_keys=fleet.has_virtual_keys)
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

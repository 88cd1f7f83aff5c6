"""Registers a peer at a bootstrap node before it is a member, so that the node relays for it."""

from __future__ import annotations

from p2pfl_torrent.core.genesis import Genesis, decode_genesis, encode_terms
from p2pfl_torrent.core.membership.member_messages import Join, Welcome
from p2pfl_torrent.core.membership.member_table import MemberTable
from p2pfl_torrent.core.membership.statements import JOINING, encode_batch, sign_record
from p2pfl_torrent.overlay.identity import verify
from p2pfl_torrent.peer.local_peer import LocalPeer


def read_members(welcome: Welcome) -> tuple[Genesis, MemberTable]:
    """Return the swarm that a node has described; RemoteProtocolError if it is malformed."""
    genesis = decode_genesis(welcome.genesis)
    table = MemberTable(genesis.swarm_id, verify)
    table.merge(welcome.statements)
    return genesis, table


def joining_request(local: LocalPeer, genesis: Genesis, table: MemberTable) -> Join:
    """Return the request that lists a peer as joining, given the members that the node knows."""
    known = table.get(local.id)
    is_open = genesis.terms.admission.policy == "open"
    record = sign_record(
        local.id,
        genesis.swarm_id,
        known.incarnation + 1 if known else 1,
        JOINING,
        known.joined_round if known else 0,
        local.traversal.addrs,
        local.identity.sign,
        None if is_open else local.admission.machine.credential(local.id),
    )
    return Join(encode_terms(genesis.terms), genesis.encode(), encode_batch([record]))

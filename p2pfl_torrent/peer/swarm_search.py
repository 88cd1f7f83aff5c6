"""Chooses the swarm that a peer joins, and answers other peers that look for the same one.

Peers that list each other in ``network.bootstrap`` may start at the same time, in any order. They
must find each other although none of them is in a swarm yet.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

import msgspec

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.errors import GenesisMismatchError, JoinError, RemoteProtocolError
from p2pfl_torrent.core.genesis import Genesis, Terms, decode_genesis
from p2pfl_torrent.core.membership.member_messages import (
    Join,
    MemberRequest,
    MemberResponse,
    Refused,
    Welcome,
    check_terms,
)
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import StorageChanged, WarningIssued
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.peer.lan_search import LanSearch
from p2pfl_torrent.peer.local_peer import LocalPeer
from p2pfl_torrent.peer.swarm_discovery import (
    BootstrapUnreachableError,
    SwarmInfo,
    find_swarm,
    load_known_members,
    members_handler,
    new_swarm,
    sample_addresses,
)
from p2pfl_torrent.peer.swarm_setup import SwarmSetup, adapt_setup
from p2pfl_torrent.protocols.member_protocol import PROTOCOL_ID
from p2pfl_torrent.store import StoreError, load_genesis
from p2pfl_torrent.store.reduce_migration import upgrade_directory, upgrade_genesis

OLD_RULES_WARNING = (
    "An earlier version of p2pfl-torrent has begun this swarm, and it keeps that version's rules. "
    "They treat the model's buffers, such as BatchNorm's running statistics, as weights, which can "
    "ruin the model. Begin a new swarm, with another swarm.name and storage.state_dir at every "
    "peer."
)


class SwarmSearch:
    """Finds the swarm that a peer was in before a restart, one that others know, or starts one.

    Attributes:
        setup: what this peer derives from the swarm's terms.
        known_members: the members' addresses from before a restart.
    """

    def __init__(self, config: PeerConfig, setup: SwarmSetup) -> None:
        self.setup = setup
        self.known_members: Mapping[PeerId, Sequence[str]] = {}
        self._config = config

    async def run(self, local: LocalPeer) -> SwarmInfo:
        """Return the swarm to join.

        Raises:
            GenesisMismatchError: the swarm with this name has other terms.
            JoinError: no other peer can be reached.
            StoreError: the stored genesis is damaged, and no other peer knows the swarm.
        """
        damage: StoreError | None = None
        previous: Genesis | None = None
        try:
            previous = self._load_previous(local)
        except StoreError as error:
            damage = error
        if previous is not None:
            self.known_members = load_known_members(local.state_dir)
        proposed = previous or self._propose(local)
        found = new_swarm(proposed)
        addresses = [
            *self._config.network.bootstrap,
            *sample_addresses(self.known_members, local.rng),
        ]
        if (addresses or local.lan) and self._config.bittorrent.enable:
            attempts = self._config.topology.max_connection_attempts if addresses else 1
            find = partial(
                find_swarm_and_respond, local.host, addresses, attempts=attempts, lan=local.lan
            )
            try:
                found = await find(proposed, is_restart=previous is not None)
            except GenesisMismatchError as error:
                if not isinstance(error.theirs, Terms) or not self._adapt_to(error.theirs):
                    raise
                proposed = self._propose(local)
                found = await find(proposed, is_restart=False)
        if damage is not None:
            if found.genesis == proposed:  # no other peer knows which swarm it was
                raise damage
            detail = "the swarm's genesis; it was fetched again from another peer"
            local.feed.emit(StorageChanged("damaged", detail))
        if self.setup.uses_old_rules and self.setup.model.float_buffers:
            local.feed.emit(WarningIssued("old rules", OLD_RULES_WARNING))
        return found

    def _load_previous(self, local: LocalPeer) -> Genesis | None:
        """Load the genesis of the swarm from before a restart, if it still fits the configuration.

        Only the number of rounds may have changed.
        """
        genesis = load_genesis(local.state_dir)
        if genesis is None:
            return None
        ours = self.setup.terms
        upgraded = upgrade_genesis(genesis, ours)
        rounds = msgspec.structs.replace(upgraded.terms.rounds, total=ours.rounds.total)
        terms = msgspec.structs.replace(upgraded.terms, rounds=rounds)
        if terms != ours and not self._adapt_to(terms):
            return None
        if upgraded != genesis:
            upgrade_directory(local.state_dir, genesis, upgraded)
        return upgraded

    def _propose(self, local: LocalPeer) -> Genesis:
        """Return the genesis of a new swarm."""
        initial_hash = self.setup.start.hash.hex()
        return Genesis(self.setup.terms, self._config.new_run_id(), local.id, initial_hash)

    def _adapt_to(self, theirs: Terms) -> bool:
        """Adopt the terms of an existing swarm; return False if they are incompatible."""
        adapted = adapt_setup(self._config, self.setup, theirs)
        if adapted is None:
            return False
        self.setup = adapted
        return True


class JoinResponder:
    """Answers requests of the members protocol for a peer that has not joined its swarm yet.

    Args:
        proposed: the swarm that this peer would start, or was in before a restart.
        is_restart: whether it is the latter. Then no proposal of another peer replaces it.

    Attributes:
        announced: the genesis that this peer has sent to others; None if it has sent none.
    """

    def __init__(self, proposed: Genesis, *, is_restart: bool) -> None:
        self._proposed = proposed
        self._is_restart = is_restart
        self.announced: Genesis | None = proposed if is_restart else None

    def answer(self, request: MemberRequest, sender: PeerId) -> MemberResponse:
        """Answer a request.

        Of several proposed swarms, the one with the lowest id is kept. So two peers that propose a
        swarm to each other choose the same one.

        Raises:
            RemoteProtocolError: the request violates the protocol.
        """
        if not isinstance(request, Join):
            return Refused("this peer is still looking for its swarm")
        refusal = check_terms(request, self._proposed.terms)
        if refusal is not None:
            return refusal
        if request.genesis and not self._is_restart:
            theirs = decode_genesis(request.genesis)
            if theirs.terms != self._proposed.terms:
                reason = "proposed a genesis whose terms are not those of its request"
                raise RemoteProtocolError(reason, sender)
            ours = self.announced or self._proposed
            self.announced = min(ours, theirs, key=lambda genesis: genesis.swarm_id)
        if self.announced is None:
            return Refused("no peer has started that swarm yet")
        return Welcome(self.announced.encode(), b"")


async def find_swarm_and_respond(
    host: Host,
    addresses: Sequence[str],
    proposed: Genesis,
    *,
    attempts: int,
    is_restart: bool,
    lan: LanSearch | None = None,
) -> SwarmInfo:
    """Find the swarm through these addresses, and answer other peers that look for it meanwhile.

    Args and raises: as ``find_swarm``. The peers that ``lan`` finds are asked as well. If there are
    no other addresses and none of them answers, this peer starts the swarm.
    """
    responder = JoinResponder(proposed, is_restart=is_restart)
    host.set_handler(PROTOCOL_ID, members_handler(host, responder.answer))
    terms = proposed.terms
    asked = [*addresses, *(await lan.first_addresses() if lan else ())]
    try:
        found = await find_swarm(host, asked, terms, proposed, attempts, is_restart=is_restart)
    except BootstrapUnreachableError as error:
        if addresses and responder.announced is None:  # no other peer has reached this one, either
            raise JoinError(str(error)) from None
        return new_swarm(responder.announced or proposed)
    if responder.announced is None:
        return found
    return min(found, new_swarm(responder.announced), key=lambda swarm: swarm.rank)

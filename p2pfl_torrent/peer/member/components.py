"""Creates a member's state machines, and their connection to the swarm, from the configuration."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import trio

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.combination_checks import short_round_conflict
from p2pfl_torrent.config.open_keys import patience_of
from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.exchange.exchange_state import ExchangePolicy
from p2pfl_torrent.core.lifecycle.gathering import RECENT_ROUNDS
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.lifecycle.own_activity import WorkSensor
from p2pfl_torrent.core.membership.membership_machine import Membership
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes import route_of
from p2pfl_torrent.core.secure_sums.secure_rounds import SecureRounds
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.core.transfer.picker import PickerPolicy
from p2pfl_torrent.core.transfer.upload_queue import UploadPolicy
from p2pfl_torrent.core.user_events import MemberChanged
from p2pfl_torrent.overlay.identity import verify
from p2pfl_torrent.peer.joining.swarm_search import SwarmSearch
from p2pfl_torrent.peer.joining.swarm_setup import SwarmSetup
from p2pfl_torrent.peer.member.importance_scorer import (
    GradientHistory,
    GradientSource,
    ImportanceScorer,
)
from p2pfl_torrent.peer.member.peer_runtime import PeerRuntime
from p2pfl_torrent.peer.member.stored_swarm import StoredSwarm
from p2pfl_torrent.peer.member.swarm_choice import SwarmChoice
from p2pfl_torrent.peer.network.swarm_connection import SwarmConnection
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.node.swarm_discovery import parse_nodes
from p2pfl_torrent.store import (
    Store,
)
from p2pfl_torrent.store.go_on_file import go_on_path
from p2pfl_torrent.store.stored_seals import decode_finished


def make_connection(
    local: LocalPeer,
    genesis: Genesis,
    search: SwarmSearch,
    stored: StoredSwarm,
    nursery: trio.Nursery,
    *,
    has_begun: Callable[[], bool],
    on_member_change: Callable[[MemberChanged], None],
    on_activity: Callable[[], None],
) -> tuple[SwarmConnection, SwarmChoice]:
    """Create the connection to the other members, and the part that reacts to other swarms.

    The callbacks are those of the two classes.
    """
    exchange = _make_exchange_machine(local, genesis, search.setup)
    next_round = stored.finished_round() + 1
    membership = _make_membership_machine(local, genesis, search.known_members, next_round)
    choice = SwarmChoice(
        local,
        genesis,
        stored.store,
        membership,
        has_begun=has_begun,
        ban=lambda error: connection.exchange.ban_for_violation(error),
    )
    connection: SwarmConnection = SwarmConnection(
        local,
        genesis,
        stored.plan.layout,
        stored.store,
        exchange,
        membership,
        nursery,
        on_join=search.refusals.join_received,
        on_proposal=choice.accept_proposal,
        on_other_swarm=choice.compare,
        on_shared_identity=choice.report_shared_identity,
        on_member_change=on_member_change,
        on_activity=on_activity,
    )
    return connection, choice


def _make_exchange_machine(
    local: LocalPeer, genesis: Genesis, setup: SwarmSetup
) -> ExchangeMachine:
    """Create the state machine that exchanges updates."""
    torrent = local.config.bittorrent
    policy = ExchangePolicy(
        picker=PickerPolicy(
            selection=torrent.chunk_selection,
            active_requests=torrent.active_requests,
            pending_chunks=torrent.pending_requests,
            endgame_holders=torrent.endgame_holders,
        ),
        uploads=UploadPolicy(upload_slots=torrent.upload_slots),
        uplink=round(local.config.network.uplink * 1e6 / 8),
    )
    return ExchangeMachine(
        route=route_of(genesis.terms),
        local=local.id,
        genesis=genesis,
        rounds=setup.terms.rounds,
        layout=setup.layout,
        policy=policy,
        verify=verify,
        rng=local.rng,
        topology=local.config.topology_terms(),
    )


def _make_membership_machine(
    local: LocalPeer,
    genesis: Genesis,
    known_members: Mapping[PeerId, Sequence[str]],
    next_round: int,
) -> Membership:
    """Create the state machine that tracks which members are alive.

    Args:
        known_members: members' addresses from before a restart.
        next_round: the first round that this peer has not finished.
    """
    entry_points = parse_nodes(local.config.network.bootstrap).items()
    admission = local.admission.machine
    machine = Membership(
        local=local.id,
        addrs=local.traversal.addrs,
        swarm=genesis.swarm_id,
        seed=genesis.terms.seed,
        sign=local.identity.sign,
        verify=verify,
        rng=local.rng,
        now=trio.current_time(),
        entry_points=list(entry_points),
        former_members=[(peer, tuple(addrs)) for peer, addrs in known_members.items()],
        admission=None if admission.is_open else admission,
        name=local.config.swarm.site_name,
    )
    if next_round > 1:
        machine.set_resumable(next_round)
    return machine


def recent_members(store: Store) -> list[int]:
    """Return the number of live members in each of the last rounds that this peer finished."""
    found = (decode_finished(report).members for report in store.last_reports(RECENT_ROUNDS))
    return [members for members in found if members]


def make_lifecycle(
    local: LocalPeer,
    genesis: Genesis,
    store: Store,
    connection: SwarmConnection,
    runtime: PeerRuntime,
    sums: SecureRounds | None,
    sensor: WorkSensor | None,
) -> Lifecycle:
    """Create the state machine that takes this peer from round to round."""
    config = local.config
    return Lifecycle(
        runtime,
        connection.exchange.machine,
        connection.membership.machine,
        genesis,
        patience_of(config),
        is_networked=config.bittorrent.enable,
        recent_members=partial(recent_members, store),
        sums=sums,
        go_on_file=go_on_path(local.state_dir),
        advises_min_work=could_use_min_work(config),
        has_temporary_key=local.has_temporary_key,
        sensor=sensor,
    )


def could_use_min_work(config: PeerConfig) -> bool:
    """Whether ``federate.min_work`` is not set, and would fit the other settings."""
    return config.federate.min_work == 1 and not short_round_conflict(config)


def make_scorer(
    local: LocalPeer,
    genesis: Genesis,
    layout: Layout,
    method: str,
    gradients: GradientSource | None,
) -> ImportanceScorer:
    """Create what ranks the chunks of this peer's updates."""
    history = GradientHistory(local.state_dir, genesis.swarm_id, len(layout.chunks))
    return ImportanceScorer(local.config.chunk, method, layout, local.rng, gradients, history)

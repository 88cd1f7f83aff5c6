"""Creates the parts of a `SwarmMember`, and connects them."""

from contextlib import closing
from functools import partial

import trio

from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.lifecycle.own_activity import WorkSensor
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.context import Context
from p2pfl_torrent.peer.joining.start_weights import (
    warn_of_start_weights,
)
from p2pfl_torrent.peer.joining.swarm_search import SwarmSearch
from p2pfl_torrent.peer.member.arrival import Arrival
from p2pfl_torrent.peer.member.class_check import ClassCheck
from p2pfl_torrent.peer.member.components import (
    make_connection,
    make_lifecycle,
    make_scorer,
)
from p2pfl_torrent.peer.member.departure import Departure
from p2pfl_torrent.peer.member.importance_scorer import (
    GradientSource,
)
from p2pfl_torrent.peer.member.joint_decisions import JointDecisions
from p2pfl_torrent.peer.member.member_rounds import MemberRounds
from p2pfl_torrent.peer.member.member_status import MemberStatus
from p2pfl_torrent.peer.member.outlier_check import OutlierCheck
from p2pfl_torrent.peer.member.peer_runtime import PeerRuntime
from p2pfl_torrent.peer.member.peer_storage import PeerStorage
from p2pfl_torrent.peer.member.privacy_accountant import PrivacyAccountant
from p2pfl_torrent.peer.member.round_reports import Review, RoundReports
from p2pfl_torrent.peer.member.round_work import RoundWork
from p2pfl_torrent.peer.member.secure_sums import SecureSums
from p2pfl_torrent.peer.member.services import (
    start_absences,
    start_record,
    start_record_download,
    start_value_sums,
)
from p2pfl_torrent.peer.member.stored_swarm import StoredSwarm
from p2pfl_torrent.peer.member.swarm_member import SwarmMember
from p2pfl_torrent.peer.network.swarm_connection import SwarmConnection
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.node.swarm_discovery import SwarmInfo
from p2pfl_torrent.peer.outputs.participation import RoundCounts
from p2pfl_torrent.peer.weights.base_models import BaseModels
from p2pfl_torrent.peer.weights.weight_sharing import CheckpointSource, WeightSharing


def assemble_member(
    local: LocalPeer,
    swarm: SwarmInfo,
    search: SwarmSearch,
    nursery: trio.Nursery,
    *,
    method: str,
    gradients: GradientSource | None,
    sensor: WorkSensor | None,
) -> SwarmMember:
    """Return a member that is ready to join a swarm.

    Each part gets only parts that were made before it. Where one must call a later part, it gets
    a lambda, which it does not call before the member joins.

    Args:
        search: has found the swarm.
        nursery: runs the member's tasks. Cancel it after the member has left.
        method: how to rank chunks; a result of ``choose_method``.
        gradients: statistics of the training, if the method needs them.
        sensor: notices that the program works.
    """
    config = local.config
    feed = local.feed
    genesis = swarm.genesis
    initial = bytes.fromhex(genesis.initial_hash)
    feed.names.announce({local.id: config.swarm.site_name})
    warn_of_start_weights(local, genesis)
    stored = StoredSwarm(local, genesis, search.setup)
    plan = stored.plan

    # The other members.
    connection, choice = make_connection(
        local,
        genesis,
        search,
        stored,
        nursery,
        has_begun=lambda: life.round > 0,
        on_member_change=lambda event: status.note_member_change(event),
        on_activity=lambda: status.note_activity(),
    )
    exchange = connection.exchange
    refusals = search.refusals
    refusals.compare_with(search.setup.terms, genesis)
    refusals.follow_swarm(partial(_present, connection), lambda: life.round > life.total)
    nursery.start_soon(refusals.run)
    sharing = WeightSharing(local, plan, initial, stored.store, stored.checkpoints, connection)
    stored.resources.enter_context(closing(sharing.files))
    nursery.start_soon(sharing.files.run)

    # The way from round to round.
    runtime = PeerRuntime(
        config,
        genesis,
        search.setup.start,
        stored,
        connection,
        sharing,
        lambda event: status.emit(event),
        nursery,
    )
    accountant = PrivacyAccountant(local, plan, exchange.disk_writer)
    reviews: list[Review] = [accountant.review]
    sums = None
    if genesis.terms.secure_sums is not None:
        secure_sums = SecureSums(local, genesis, plan.layout, connection)
        nursery.start_soon(secure_sums.run)
        reviews.append(secure_sums.review)
        sums = secure_sums.rounds
    life: Lifecycle = make_lifecycle(
        local, genesis, stored.store, connection, runtime, sums, sensor
    )
    start_absences(local, genesis.swarm_id, life, nursery)
    value_sums = start_value_sums(local, genesis, life, connection, nursery)

    # A round, its record and its report.
    bases = BaseModels(stored.store, stored.checkpoints, sharing.fetcher, initial)
    storage = PeerStorage(stored, exchange, bases, feed.emit)
    context = Context(
        plan=plan,
        local=local.id,
        sign=local.identity.sign,
        registry=exchange.machine.registry,
        storage=storage,
        ranker=make_scorer(local, genesis, plan.layout, method, gradients),
        emit=feed.emit,
        sums=sums,
        count_update=accountant.count_update,
    )
    keeper = start_record(local, context, life, connection, nursery, stored.resources)
    earlier_records = start_record_download(local, genesis, life, connection, nursery)
    status: MemberStatus = MemberStatus(local, genesis, life, connection, keeper.record, refusals)
    decisions = _make_decisions(local, stored, life, exchange.machine.state, status.sites.counts)
    if decisions is not None:
        reviews.append(decisions.review)
    is_new = not search.has_joined_before
    reports = RoundReports(
        local, plan, life, exchange.machine, status.sites, reviews, is_new=is_new
    )
    rounds = MemberRounds(
        context,
        life,
        stored,
        storage,
        sharing,
        keeper,
        earlier_records,
        status,
        nursery,
        late_tensors=None if decisions is None else decisions.late_tensors,
        on_skipped=reports.skipped,
    )
    nursery.start_soon(rounds.do_jobs, exchange)

    arrival = Arrival(
        local,
        swarm,
        search,
        stored,
        connection,
        choice,
        runtime,
        life,
        status,
        checkpoints=CheckpointSource(rounds.runner, stored.checkpoints),
        pieces=sharing.files,
        on_stored_round=None if decisions is None else decisions.follow,
    )
    departure = Departure(
        local,
        stored,
        life,
        connection.membership,
        sharing,
        keeper,
        accountant,
        status.sites,
        reports,
        rounds,
        arrival,
    )
    return SwarmMember(
        local=local,
        nursery=nursery,
        genesis=genesis,
        stored=stored,
        connection=connection,
        life=life,
        arrival=arrival,
        member_rounds=rounds,
        departure=departure,
        status=status,
        reports=reports,
        accountant=accountant,
        decisions=decisions,
        value_sums=value_sums,
        work=RoundWork(config.federate.min_work if life.is_networked else 1, feed.emit),
        classes=ClassCheck(
            connection.membership,
            feed,
            nursery,
            creator=PeerId(genesis.creator),
            is_new=stored.store.last_round() is None,
        ),
        outliers=OutlierCheck(local, plan, stored.checkpoints),
    )


def _make_decisions(
    local: LocalPeer,
    stored: StoredSwarm,
    life: Lifecycle,
    exchange: ExchangeState,
    counts: RoundCounts,
) -> JointDecisions | None:
    plan = stored.plan
    if plan.terms.metrics is None:
        return None
    return JointDecisions(
        plan.terms.metrics,
        stored.checkpoints,
        life,
        exchange,
        local.feed.emit,
        counted_in=lambda round: counts.account(round).counted,
        is_weighted=plan.aggregator.is_weighted,
        is_masked=life.sums is not None,
        evaluate_every=local.config.federate.evaluate_every,
    )


def _present(connection: SwarmConnection) -> set[str]:
    """Return the peers that are members or are joining."""
    machine = connection.membership.machine
    return {machine.local, *machine.joining(), *(member.peer for member in machine.roster())}

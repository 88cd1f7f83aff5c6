"""Creates the parts of a `SwarmMember`, and connects them."""

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial

import trio

from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.lifecycle.own_activity import WorkSensor
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.record.keeper import RecordKeeper
from p2pfl_torrent.core.round.context import Context
from p2pfl_torrent.core.round.uncounted_training import Status
from p2pfl_torrent.core.terms.genesis import Genesis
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
    ImportanceScorer,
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
from p2pfl_torrent.peer.member.swarm_choice import SwarmChoice
from p2pfl_torrent.peer.member.swarm_member import SwarmMember
from p2pfl_torrent.peer.network.swarm_connection import SwarmConnection
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.node.swarm_discovery import SwarmInfo
from p2pfl_torrent.peer.outputs.participation import RoundCounts
from p2pfl_torrent.peer.weights.base_models import BaseModels
from p2pfl_torrent.peer.weights.weight_sharing import CheckpointSource, WeightSharing


@dataclass(frozen=True, slots=True)
class _NetworkParts:
    """The parts that connect a member with the others."""

    connection: SwarmConnection
    choice: SwarmChoice
    sharing: WeightSharing
    runtime: PeerRuntime


@dataclass(frozen=True, slots=True)
class _RoundParts:
    """The parts that compute, record and report a member's rounds."""

    rounds: MemberRounds
    keeper: RecordKeeper
    status: MemberStatus
    reports: RoundReports
    decisions: JointDecisions | None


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
    genesis = swarm.genesis
    local.feed.names.announce({local.id: local.config.swarm.site_name})
    warn_of_start_weights(local, genesis)
    stored = StoredSwarm(local, genesis, search.setup)
    plan = stored.plan
    network = _connect(local, genesis, search, stored, nursery, lambda: life, lambda: parts.status)
    connection = network.connection

    accountant = PrivacyAccountant(local, plan, connection.exchange.disk_writer)
    reviews: list[Review] = [accountant.review]
    sums = None
    if genesis.terms.secure_sums is not None:
        secure_sums = SecureSums(local, genesis, plan.layout, connection)
        nursery.start_soon(secure_sums.run)
        reviews.append(secure_sums.review)
        sums = secure_sums.rounds
    life: Lifecycle = make_lifecycle(
        local, genesis, stored.store, connection, network.runtime, sums, sensor
    )
    start_absences(local, genesis.swarm_id, life, nursery)
    value_sums = start_value_sums(local, genesis, life, connection, nursery)
    ranker = make_scorer(local, genesis, plan.layout, method, gradients)
    parts: _RoundParts = _start_rounds(
        local, genesis, search, stored, network, life, accountant, ranker, reviews, nursery
    )

    arrival = Arrival(
        local,
        swarm,
        search,
        stored,
        connection,
        network.choice,
        network.runtime,
        life,
        parts.status,
        checkpoints=CheckpointSource(parts.rounds.runner.life, stored.checkpoints),
        pieces=network.sharing.files,
        on_stored_round=None if parts.decisions is None else parts.decisions.follow,
    )
    departure = Departure(
        local,
        stored,
        life,
        connection.membership,
        network.sharing,
        parts.keeper,
        accountant,
        parts.status.sites,
        parts.reports,
        parts.rounds,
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
        member_rounds=parts.rounds,
        departure=departure,
        status=parts.status,
        reports=parts.reports,
        accountant=accountant,
        decisions=parts.decisions,
        value_sums=value_sums,
        work=RoundWork(local.config.federate.min_work if life.is_networked else 1, local.feed.emit),
        classes=ClassCheck(
            connection.membership,
            local.feed,
            nursery,
            creator=PeerId(genesis.creator),
            is_new=stored.store.last_round() is None,
        ),
        outliers=OutlierCheck(local, plan, stored.checkpoints),
    )


def _connect(
    local: LocalPeer,
    genesis: Genesis,
    search: SwarmSearch,
    stored: StoredSwarm,
    nursery: trio.Nursery,
    life: Callable[[], Lifecycle],
    status: Callable[[], MemberStatus],
) -> _NetworkParts:
    """Create the parts that reach the other members; ``life`` and ``status`` are made later."""
    connection, choice = make_connection(
        local,
        genesis,
        search,
        stored,
        nursery,
        has_begun=lambda: life().round > 0,
        on_member_change=lambda event: status().note_member_change(event),
        on_activity=lambda: status().note_activity(),
    )
    refusals = search.refusals
    refusals.compare_with(search.setup.terms, genesis)
    refusals.follow_swarm(partial(_present, connection), lambda: life().round > life().total)
    nursery.start_soon(refusals.run)
    initial = bytes.fromhex(genesis.initial_hash)
    sharing = WeightSharing(
        local, stored.plan, initial, stored.store, stored.checkpoints, connection
    )
    stored.resources.enter_context(closing(sharing.files))
    nursery.start_soon(sharing.files.run)
    runtime = PeerRuntime(
        local.config,
        genesis,
        search.setup.start,
        stored,
        connection,
        sharing,
        lambda event: status().emit(event),
    )
    return _NetworkParts(connection, choice, sharing, runtime)


def _start_rounds(
    local: LocalPeer,
    genesis: Genesis,
    search: SwarmSearch,
    stored: StoredSwarm,
    network: _NetworkParts,
    life: Lifecycle,
    accountant: PrivacyAccountant,
    ranker: ImportanceScorer,
    reviews: list[Review],
    nursery: trio.Nursery,
) -> _RoundParts:
    """Create the parts of a round, and start the tasks that do its jobs and keep its record."""
    connection = network.connection
    exchange = connection.exchange
    machine = exchange.machine
    initial = bytes.fromhex(genesis.initial_hash)
    bases = BaseModels(stored.store, stored.checkpoints, network.sharing.fetcher, initial)
    storage = PeerStorage(stored, exchange, bases, local.feed.emit)
    context = Context(
        plan=stored.plan,
        local=local.id,
        sign=local.identity.sign,
        registry=machine.registry,
        storage=storage,
        ranker=ranker,
        emit=local.feed.emit,
        sums=life.sums,
        count_update=accountant.count_update,
        drafting=storage,
    )
    keeper = start_record(local, context, life, connection, nursery, stored.resources)
    earlier_records = start_record_download(local, genesis, life, connection, nursery)
    status = MemberStatus(local, genesis, life, connection, keeper.record, search.refusals)
    decisions = _make_decisions(local, stored, life, machine.state, status.sites.counts)
    if decisions is not None:
        reviews = [*reviews, decisions.review]
    is_new = not search.has_joined_before
    reports = RoundReports(local, stored.plan, life, machine, status.sites, reviews, is_new=is_new)
    rounds = MemberRounds(
        context,
        life,
        stored,
        storage,
        network.sharing,
        keeper,
        earlier_records,
        status,
        nursery,
        late_tensors=None if decisions is None else decisions.late_tensors,
        on_skipped=reports.skipped,
    )
    nursery.start_soon(rounds.do_jobs, exchange)
    if decisions is not None:
        rounds.runner.on_rejoin = decisions.follow
    reports.keeps_training = lambda: rounds.runner.training.status is not Status.SETTLED
    return _RoundParts(rounds, keeper, status, reports, decisions)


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

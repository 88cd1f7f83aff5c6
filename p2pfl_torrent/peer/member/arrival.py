"""Connects a member to its swarm, and brings it to the round that it trains first."""

from collections.abc import Callable

from p2pfl_torrent.core.errors import JoinError
from p2pfl_torrent.core.lifecycle.join_procedure import JoinProcedure
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.peer.joining.swarm_search import SwarmSearch
from p2pfl_torrent.peer.member.member_status import MemberStatus
from p2pfl_torrent.peer.member.peer_runtime import PeerRuntime
from p2pfl_torrent.peer.member.stored_swarm import StoredSwarm, restore_updates
from p2pfl_torrent.peer.member.swarm_choice import SwarmChoice
from p2pfl_torrent.peer.network.connectivity import describe_unreachable
from p2pfl_torrent.peer.network.swarm_connection import SwarmConnection
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.node.swarm_discovery import SwarmInfo
from p2pfl_torrent.peer.weights.shared_files import SharedFiles
from p2pfl_torrent.peer.weights.weight_sharing import CheckpointSource


class Arrival:
    """One attempt to join a swarm, after a first start or a restart.

    Args:
        search: has found the swarm.
        on_stored_round: takes the last round that this peer had finished before a restart.

    Attributes:
        finished_round: the last round whose result this peer had stored; 0 if there is none.
        resumed_round: a round that this peer had begun before it was started again; otherwise 0.
        was_finished: whether the run was over when this peer joined.
        had_final_model: whether its state directory had the final model already.
    """

    def __init__(
        self,
        local: LocalPeer,
        swarm: SwarmInfo,
        search: SwarmSearch,
        stored: StoredSwarm,
        connection: SwarmConnection,
        choice: SwarmChoice,
        runtime: PeerRuntime,
        life: Lifecycle,
        status: MemberStatus,
        *,
        checkpoints: CheckpointSource,
        pieces: SharedFiles,
        on_stored_round: Callable[[int], None] | None,
    ) -> None:
        self._local = local
        self._swarm = swarm
        self._stored = stored
        self._connection = connection
        self._connectivity = connection.connectivity
        self._machine = connection.exchange.machine
        self._choice = choice
        self._runtime = runtime
        self._life = life
        self._status = status
        self._checkpoints = checkpoints
        self._pieces = pieces
        self._on_stored_round = on_stored_round
        self._refusals = search.refusals
        self._has_joined_before = search.has_joined_before
        bootstrap = local.config.network.bootstrap
        self._has_bootstrap = bool(bootstrap or local.lan or search.known_members)
        self.finished_round = 0
        self.resumed_round = 0
        self.was_finished = False
        self.had_final_model = False

    async def run(self, advice_if_alone: Callable[[], str]) -> SwarmInfo | None:
        """Join the swarm, as described in ``SwarmMember.join``."""
        try:
            return await self._join()
        except JoinError as error:
            if unreachable := self._connectivity.unreachable:
                raise JoinError(describe_unreachable(unreachable)) from error
            advice = "" if self._runtime.others() else advice_if_alone()
            if hint := self._refusals.describe_absent() or advice:
                raise JoinError(f"{error} {hint}") from error
            raise

    async def _join(self) -> SwarmInfo | None:
        life = self._life
        await self._connect()
        own, damage = await self._runtime.load_own_state()
        if own is not None:
            self.finished_round = own.round - 1
            if self._on_stored_round is not None:  # first, since it may lower the number of rounds
                self._on_stored_round(self.finished_round)
            self.had_final_model = own.round > life.total
        had_initial_weights = 0 in self._stored.checkpoints.rounds()
        procedure = JoinProcedure(
            life,
            own,
            damage,
            has_bootstrap=self._has_bootstrap,
            has_joined_before=self._has_joined_before,
            on_round_known=self._status.report_joined,
        )
        with self._choice.scope:
            if self._choice.result is None:
                await procedure.run()
        if not life.round:
            self._status.report_joined(0)
            if isinstance(self._choice.result, JoinError):
                raise self._choice.result
            if self._choice.result is not None:
                return self._choice.result
        self.was_finished = life.round > life.total
        if own is not None and own.base_hash == life.base_hash and not self.was_finished:
            self.resumed_round = own.round
        elif own is None and had_initial_weights:
            self.resumed_round = 1
        return None

    async def _connect(self) -> None:
        connection = self._connection
        store = self._stored.store
        # First, so that other peers can request them as soon as they connect.
        await restore_updates(store, connection.exchange, self._local.feed)
        await connection.start(self._checkpoints, self._pieces)
        if self._swarm.via is not None:
            connection.membership.record_received(self._swarm.statements, self._swarm.via)
        if not self._swarm.has_started and store.last_round() is None:
            self._status.report_joined(0)

    async def prepare_links(self) -> None:
        """Make the leads of a resumed round wait for this peer, and measure its links."""
        connection = self._connection
        if self.resumed_round and self._machine.mode.has_committees:
            await connection.membership.announce_to(
                self._machine.group.members.keys() - {self._local.id}
            )
        await connection.uplink_meter.measure()
        await connection.spread_meter.measure()

    async def wait_for_paths(self) -> None:
        """Wait until it is known whether the paths to the neighbours carry data."""
        await self._connectivity.paths.wait_while_in_doubt()

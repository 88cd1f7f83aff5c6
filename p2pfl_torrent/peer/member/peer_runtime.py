"""Carries out the decisions of a peer's ``Lifecycle``, with trio, the disk and the network."""

import logging
from collections.abc import Callable, Mapping, Sequence, Set
from contextlib import suppress
from functools import partial

import trio
from msgspec.structs import replace

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.lifecycle.model_votes import Claim
from p2pfl_torrent.core.lifecycle.runtime import OwnState, TakenState
from p2pfl_torrent.core.membership.activity import Activity
from p2pfl_torrent.core.model.tensors import Array
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round_report import SOLO, TAKEN
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.core.user_events import PeerEvent, RoundStarted
from p2pfl_torrent.peer.joining.swarm_setup import StartWeights
from p2pfl_torrent.peer.member.stored_swarm import StoredSwarm
from p2pfl_torrent.peer.network.swarm_connection import SwarmConnection
from p2pfl_torrent.peer.weights.weight_sharing import WeightSharing
from p2pfl_torrent.store import StoreError
from p2pfl_torrent.store.stored_seals import encode_taken

log = logging.getLogger(__name__)


class PeerRuntime:
    """Implements ``core.lifecycle.runtime.Runtime``; see there for the methods.

    Args:
        start: the weights with which this peer would start a swarm.
    """

    def __init__(
        self,
        config: PeerConfig,
        genesis: Genesis,
        start: StartWeights,
        stored: StoredSwarm,
        connection: SwarmConnection,
        sharing: WeightSharing,
        emit: Callable[[PeerEvent], None],
    ) -> None:
        self._initial = bytes.fromhex(genesis.initial_hash)
        self._start_weights: StartWeights | None = start
        self._total = config.federate.total_round_num
        self._is_networked = config.bittorrent.enable
        self._num_checkpoints = stored.plan.kept_checkpoints
        self._store = stored.store
        self._checkpoints = stored.checkpoints
        self._connection = connection
        self._members = connection.membership.machine
        self._paths = connection.connectivity.paths
        self._exchange = connection.exchange
        self._uploader = connection.exchange.machine.uploader
        self._disk_writer = connection.exchange.disk_writer
        self._state_fetcher = sharing.fetcher
        self._emit = emit
        self._shared_files = sharing.files

    def now(self) -> float:
        return trio.current_time()

    async def sleep(self, seconds: float) -> None:
        await trio.sleep(seconds)

    def emit(self, event: PeerEvent) -> None:
        self._emit(event)

    def log(self, text: str) -> None:
        log.debug("%s: %s", self._members.local, text)

    # --- other members -----------------------------------------------------------------------

    def others(self) -> list[PeerId]:
        return self._connection.neighbourhood.others()

    def neighbours(self) -> list[PeerId]:
        edges = self._exchange.edges
        return [peer for peer in self.others() if peer in edges and edges[peer].open]

    def set_ready(self, round: int) -> None:
        self._connection.membership.set_ready(round)

    def set_activity(self, activity: Activity | None) -> None:
        self._connection.membership.set_activity(activity)

    def set_downlink(self, rate: int) -> None:
        self._connection.membership.set_downlink(rate)

    async def open_edges(self, until: float) -> None:
        # Members that have just joined must be included.
        self._connection.neighbourhood.choose_neighbours()
        with trio.move_on_at(until):
            await self._exchange.wait_until(self._are_edges_open)

    def _are_edges_open(self) -> bool:
        edges = self._exchange.edges
        neighbours = self._paths.usable_neighbours()
        return all(peer in edges and edges[peer].download is not None for peer in neighbours)

    async def ask_claims(
        self, members: Sequence[PeerId], patience: float
    ) -> Mapping[PeerId, Claim]:
        claims = await self._state_fetcher.ask_claims(members, patience)
        return {peer: Claim(each.round, each.base_hash, each.seal) for peer, each in claims.items()}

    async def fetch_state(
        self,
        holders: Callable[[], Sequence[PeerId]],
        base_hash: bytes,
        until: float,
        *,
        is_final: bool = False,
    ) -> dict[str, Array] | None:
        if self._start_weights is not None and self._start_weights.hash == base_hash:
            return self._start_weights.weights
        if base_hash == self._initial:
            with suppress(StoreError):  # unless they were downloaded before a restart
                return await trio.to_thread.run_sync(self._checkpoints.load, 0, base_hash)
        similar = None if self._start_weights is None else self._start_weights.weights
        return await self._state_fetcher.fetch_from_all(
            holders, base_hash, until, similar, is_final=is_final
        )

    async def fetch_by_patches(
        self, holders: Callable[[], Sequence[PeerId]], base_hash: bytes, patience: float
    ) -> dict[str, Array] | None:
        return await self._state_fetcher.fetch_by_patches(holders, base_hash, patience)

    def bytes_sent(self) -> int:
        return self._uploader.bytes_uploaded + self._shared_files.bytes_sent

    def downloaders(self) -> Set[PeerId]:
        return self._shared_files.downloaders()

    # --- what is stored ----------------------------------------------------------------------

    async def load_own_state(self) -> tuple[OwnState | None, StoreError | None]:
        """Return the state after the last finished round, or the error why it cannot be used.

        Both are None for a peer that has finished no round.
        """
        last = self._store.last_round()
        if last is None:
            return None, self._lost_record()
        round, model_hash = last
        try:
            await trio.to_thread.run_sync(self._checkpoints.load, round, model_hash)
        except StoreError as error:
            return None, error
        return OwnState(round + 1, model_hash, self._store.closed_by(round) == TAKEN), None

    def _lost_record(self) -> StoreError | None:
        """Return an error if this peer has checkpoints of rounds that its database does not list.

        It must not start with round 1 again.
        """
        # A peer killed before it recorded round 1 may have stored that round's checkpoint.
        unrecorded = 0 if self._store.lost_rounds else 1
        if max(self._checkpoints.rounds(), default=0) <= unrecorded:
            return None
        return StoreError(
            "This peer has finished rounds, but its record of them is lost, and no other member is "
            "there to give it the current model: start it again while another member runs "
            "(network.bootstrap)."
        )

    async def fetch_initial_state(self, until: float) -> OwnState | None:
        assert self._start_weights is not None
        weights: dict[str, Array] | None
        weights, initial = self._start_weights.weights, self._start_weights.hash
        if self._is_networked and initial != self._initial:
            initial = self._initial
            weights = await self.fetch_state(self._holders_of_initial, initial, until)
        if weights is None:
            return None
        await trio.to_thread.run_sync(self._checkpoints.save, 0, weights)
        if initial != self._start_weights.hash:
            self._state_fetcher.delete_downloads()
        return OwnState(1, initial)

    def _holders_of_initial(self) -> list[PeerId]:
        return self.others() or list(self._members.joining())

    async def store_taken(self, taken: TakenState, seal: bytes) -> None:
        before = taken.round - 1

        def save() -> None:
            self._checkpoints.save(before, taken.arrays)
            self._checkpoints.prune(self._num_checkpoints)

        await self._disk_writer.run_in_thread(save)
        finished = encode_taken(seal)
        await self._disk_writer.record(
            partial(self._store.finish_round, before, TAKEN, taken.base_hash, finished, ())
        )
        self._checkpoints.share_result(before, taken.base_hash, is_solo=False)
        self._state_fetcher.delete_downloads()

    async def record_merged(self) -> None:
        await self._disk_writer.record(self._record_merged)

    def _record_merged(self) -> None:
        machine = self._exchange.machine
        self._store.record_merged(machine.registry.merged_before(machine.round))

    # --- rounds ------------------------------------------------------------------------------

    def begin_round(self, opened: ev.RoundOpened) -> None:
        self._start_weights = None  # the checkpoint holds the weights from here on
        round = opened.round
        is_solo = self._store.closed_by(round - 1) == SOLO
        self._checkpoints.share_result(round - 1, opened.start, is_solo=is_solo)
        self._exchange.start_round(replace(opened, removed=tuple(self._store.prune(round))))
        if round <= self._total:
            members = len(self._exchange.machine.live)
            self._emit(RoundStarted(round, opened.start.hex(), members))
        self._connection.round_changed()

    def feed(self, stimulus: ev.ExchangeEvent) -> None:
        self._exchange.feed(stimulus)

    async def outcome(self) -> ev.CloseRound | ev.MissedRound:
        return await self._exchange.wait_for_outcome()

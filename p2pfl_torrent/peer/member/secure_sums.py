"""Connects the secure sums of a swarm to this peer's host and state directory."""

from collections import defaultdict
from dataclasses import replace
from functools import partial

from p2pfl_torrent.core.errors import ConfigError, RemoteProtocolError
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.secure_sums.fixed_point import FixedPoint, Rounding
from p2pfl_torrent.core.secure_sums.secure_rounds import SecureRounds
from p2pfl_torrent.core.secure_sums.sum_group import SumGroup
from p2pfl_torrent.core.secure_sums.sum_machine import SumMachine
from p2pfl_torrent.core.secure_sums.sum_messages import (
    PROTOCOL_ID,
    SumRequest,
    SumResponse,
    max_sum_message,
)
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.drivers.interfaces import ByteStream, EdgeClosedError
from p2pfl_torrent.drivers.sum_driver import SumDriver
from p2pfl_torrent.learning.subnormals import call_with_subnormals
from p2pfl_torrent.overlay.identity import verify
from p2pfl_torrent.overlay.stream import Stream
from p2pfl_torrent.peer.network.swarm_connection import SwarmConnection
from p2pfl_torrent.peer.node.adapters import StreamAdapter, open_stream
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.outputs.round_warnings import secure_sum_warnings
from p2pfl_torrent.protocols.member_protocol import RequestLimit
from p2pfl_torrent.protocols.sum_protocol import request_sums, serve_sums
from p2pfl_torrent.store import load_dealt_round, save_dealt_round


class SecureSums:
    """Sends and answers the requests of secure sums.

    Attributes:
        rounds: masks updates and averages chunks.

    Raises:
        StoreError: the last round with secrets cannot be read from the state directory.
    """

    def __init__(
        self, local: LocalPeer, genesis: Genesis, layout: Layout, connection: SwarmConnection
    ) -> None:
        terms, swarm = genesis.terms.secure_sums, genesis.swarm_id
        assert terms is not None
        members = tuple(map(PeerId, sorted(set(local.config.security.allow))))
        if local.id not in members:
            raise ConfigError(
                f"This peer, {local.id}, is not in security.allow, which federate.secure_sums "
                "needs: add it at every peer, and start a new run."
            )
        self._local = local
        self._connection = connection
        self._members = connection.membership.machine
        self._registry = connection.exchange.machine.registry
        self._group = SumGroup(swarm, members, terms.needed, len(layout.chunks))
        self._max_bytes = max_sum_message(len(layout.chunks))
        self._streams: dict[PeerId, ByteStream] = {}
        self._limits: defaultdict[PeerId, RequestLimit] = defaultdict(RequestLimit)
        machine = SumMachine(
            self._group,
            local.id,
            local.identity.sign,
            verify,
            live=lambda: connection.neighbourhood.members,
            last_dealt=load_dealt_round(local.state_dir, swarm),
        )
        exchange = connection.exchange
        save = partial(exchange.disk_writer.run_in_thread, save_dealt_round, local.state_dir, swarm)
        self._driver = SumDriver(
            machine, self._ask, save, exchange.ban_for_violation, call_with_subnormals
        )
        self.rounds = SecureRounds(
            self._driver,
            FixedPoint(layout, len(members), terms.range),
            connection.exchange.machine.round_terms.exchange_timeout,
        )

    async def run(self) -> None:
        """Take part in the protocol until cancelled."""
        self._local.host.set_handler(PROTOCOL_ID, self._serve)
        try:
            await self._driver.run()
        finally:
            self._local.host.remove_handler(PROTOCOL_ID)

    def review(self, report: RoundReport) -> RoundReport:
        """Add what secure sums know to the report of the round that has just ended, and warn."""
        if report.solo or report.underway:
            return report
        # A lead can omit a member from the sums it opens, and still name it in its averages.
        missing = set(self.rounds.machine.missing_before)
        chunks = {owner.owner: owner.chunks for owner in report.owners}
        most = max(chunks.values(), default=0)
        missing.update(peer for peer in self._group.members if chunks.get(peer, 0) < most)
        rounding = self.rounds.rounding.pop(report.round, Rounding())
        manifests = (known.manifest for known in self._registry)
        totals = [m.header.num_samples for m in manifests if m.round == report.round]
        for warning in secure_sum_warnings(report.round, rounding, max(totals, default=0)):
            self._local.feed.emit(warning)
        return replace(
            report,
            unsummed=tuple(sorted(missing)),
            values_cut=rounding.cut.total(),
            rounded_to_zero=bool(rounding.mostly_lost),
        )

    async def _ask(self, peer: PeerId, request: SumRequest) -> SumResponse:
        if self._connection.exchange.banned_for(peer):
            raise EdgeClosedError("it has broken the protocol")
        stream = self._streams.pop(peer, None)
        if stream is None:
            addrs = self._members.addrs(peer)
            stream = await open_stream(self._local.host, peer, addrs, PROTOCOL_ID)
        try:
            response = await request_sums(stream, request, self._max_bytes)
        except EdgeClosedError, RemoteProtocolError:
            await stream.reset()
            raise
        self._streams[peer] = stream
        return response

    async def _serve(self, stream: Stream) -> None:
        peer, exchange = PeerId(stream.remote), self._connection.exchange
        if peer not in self._group.members or exchange.banned_for(peer):
            await stream.reset()
            return
        answer = partial(self._driver.answer, self._group.members.index(peer))
        try:
            await serve_sums(StreamAdapter(stream), answer, self._limits[peer], self._max_bytes)
        except RemoteProtocolError as error:
            exchange.ban_for_violation(error.with_peer(peer))

"""Finds the connections that have stopped working, and closes those that were replaced.

After an outage, TCP can wait for as long as the outage took before it sends again. A new connection
works at once. Silence alone closes no connection: the other side may only be frozen or overloaded.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, cast

from p2pfl_torrent.overlay.bounded_swarm import path_of
from p2pfl_torrent.overlay.connection.yamux import YamuxConn
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.peer_ids import libp2p_id

if TYPE_CHECKING:
    from libp2p.network.connection.swarm_connection import SwarmConn

SILENT_CHECKS = 3  # in a row without a byte, from which a connection counts as silent
ANSWER_CHECKS = 2  # that a connection gets at least to answer a ping


@dataclass(slots=True)
class _Silence:
    """Counts checks instead of time, so that a pause of this process is not taken for silence."""

    num_received: int
    checks: int = 0
    answer_by: int | None = None  # the check by which a ping must be answered


class SilentConnections:
    """Watches all connections of a host. Call ``check`` about once a second."""

    def __init__(self, host: Host) -> None:
        self._network = host.network
        self._silences: dict[SwarmConn, _Silence] = {}

    def is_silent(self, peer: str) -> bool:
        """Whether the connection that a new stream to a peer would take is silent."""
        conn = self._network.best_connection(libp2p_id(peer))
        silence = None if conn is None else self._silences.get(conn)
        return silence is not None and silence.checks >= SILENT_CHECKS

    def has_direct_path(self, peer: str, allowed_checks: int) -> bool:
        """Whether any direct connection to a peer was silent for no more than so many checks.

        Dials that have crossed leave two connections, of which the newer one may be idle.
        """
        connections = self._network.open_connections(libp2p_id(peer))
        silences = (self._silences.get(conn) for conn in connections if not path_of(conn).relay)
        return any(silence is None or silence.checks <= allowed_checks for silence in silences)

    def check(self) -> None:
        """Count the silence of each connection, and close those that were replaced."""
        before, self._silences = self._silences, {}
        for peer in list(self._network.connections):
            connections = self._network.open_connections(peer)
            for conn in connections:
                silence, num_received = before.get(conn), _muxer(conn).num_received
                if silence is not None and silence.num_received == num_received:
                    self._silences[conn] = replace(silence, checks=silence.checks + 1)
                else:
                    self._silences[conn] = _Silence(num_received)
            is_known = {conn in before for conn in connections}
            if is_known == {True, False}:  # a new connection beside an older one
                self._ping(connections)
            self._close_unanswered(connections)

    def _ping(self, connections: Sequence[SwarmConn]) -> None:
        for conn in connections:
            silence = self._silences[conn]
            if silence.answer_by is None:
                silence.answer_by = max(SILENT_CHECKS, silence.checks + ANSWER_CHECKS)
                _muxer(conn).ping()

    def _close_unanswered(self, connections: Sequence[SwarmConn]) -> None:
        """Close a peer's connections whose answer is overdue, if it has answered on another."""
        silences = [self._silences[conn] for conn in connections]
        if any(silence.answer_by is None for silence in silences):
            for conn, silence in zip(connections, silences, strict=True):
                if silence.answer_by is not None and silence.checks >= silence.answer_by:
                    _muxer(conn).close_now()


def _muxer(conn: SwarmConn) -> YamuxConn:
    return cast(YamuxConn, conn.muxed_conn)

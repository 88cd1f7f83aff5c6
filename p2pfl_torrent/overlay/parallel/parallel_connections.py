"""Gives the members on long paths further connections, within the limits of one host."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from ipaddress import ip_address

import trio

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.overlay.connection.noise import NoiseSession
from p2pfl_torrent.overlay.connection.yamux import YamuxConn
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.parallel.messages import (
    JOIN,
    JOINED,
    PROTOCOL_ID,
    WISH,
    decode_join,
    decode_wish,
)
from p2pfl_torrent.overlay.parallel.pair import TIMEOUT, Pair
from p2pfl_torrent.overlay.stream import Stream

USUAL_TOTAL = 16  # connections to all neighbours together, unless the site sets a number
USUAL_MOST = 8  # connections to one of them
ROOM_INTERVAL = 3.0  # seconds between two checks whether a missing member needs room

MAX_FURTHER = 64
"""Further connections of a host. They do not count among ``HostLimits.connections``, so they never
take the place of a main connection."""

MAX_UNACKNOWLEDGED = 24 << 20
"""Bytes that all further connections keep until they are acknowledged. A link of 1 Gbit/s carries
that much in 200 ms. Pairs have equal shares, so a peer that freezes takes none from the others."""


def usual_connections(num_neighbours: int) -> int:
    """Return how many connections a peer with so many neighbours allows to each."""
    return max(1, min(USUAL_MOST, USUAL_TOTAL // max(1, num_neighbours)))


class ParallelConnections:
    """The pairs of a host. Nothing is sent or opened before a long transfer on a long path.

    Args:
        per_peer: returns how many connections a member may have, with the main one.
        can_be_dialled_by: finds out whether a connected member can dial this host.

    Attributes:
        bytes_on_long_paths: the weights that the host has sent to distant members.
        lacks_member: returns whether a member is missing, for which a firewall must have room.
    """

    def __init__(
        self,
        host: Host,
        per_peer: Callable[[], int],
        can_be_dialled_by: Callable[[str], Awaitable[bool]],
    ) -> None:
        self.host = host
        self.can_be_dialled_by = can_be_dialled_by
        self.bytes_on_long_paths = 0
        self.lacks_member: Callable[[], bool] = lambda: False
        self._per_peer = per_peer
        self._pairs: dict[YamuxConn, Pair] = {}
        self._reduced: dict[YamuxConn, int] = {}  # what ``_leave_room`` allows each
        self._is_leaving_room = False
        self._most_used: dict[str, int] = {}  # has only members, whose number is limited

    def start(self) -> None:
        """Accept wishes and further connections from now on."""
        self.host.set_handler(PROTOCOL_ID, self._serve_wish)
        self.host.network.accept_further = self._accept

    def stop(self) -> None:
        """Accept no more of them. Open further connections end with their main ones."""
        self.host.network.accept_further = None
        self.host.remove_handler(PROTOCOL_ID)

    def spread(self, stream: Stream) -> None:
        """Let what this side writes to a stream take further connections, where that pays."""
        if _can_have_further(stream.connection):
            stream.set_spreader(self._pair(stream.connection))

    def num_open(self, peer: str) -> int:
        """Return how many connections carry weights to and from a connected peer."""
        pairs = (pair for main, pair in self._pairs.items() if str(main.peer_id) == peer)
        return 1 + max((len(pair.group.further) for pair in pairs), default=0)

    def most_used(self, peer: str) -> int:
        """Return the highest ``num_open`` of a peer so far."""
        return self._most_used.get(peer, 1)

    # Called by the pairs

    def allowed(self, main: YamuxConn) -> int:
        """Return how many connections this side allows, with this main one."""
        is_member = self.host.network.receive_budget.is_member(str(main.peer_id))
        usual = self._per_peer() if is_member and _can_have_further(main) else 1
        return min(usual, self._reduced.get(main, usual))

    def has_room(self, main: YamuxConn) -> bool:
        """Whether the host and the peer of a main connection may have one more further connection.

        A peer may fill the slots of two main connections: after dials that have crossed, each
        direction may use another one.
        """
        counts = {each: len(pair.group.further) for each, pair in self._pairs.items()}
        of_peer = sum(count for each, count in counts.items() if each.peer_id == main.peer_id)
        return sum(counts.values()) < MAX_FURTHER and of_peer < 2 * (self.allowed(main) - 1)

    def pairs(self) -> list[Pair]:
        """Return the pairs of all main connections that carry weights."""
        return list(self._pairs.values())

    def max_unacknowledged(self) -> int:
        """Return one pair's share of MAX_UNACKNOWLEDGED."""
        num_pairs = sum(bool(pair.group.further) for pair in self._pairs.values())
        return MAX_UNACKNOWLEDGED // max(1, num_pairs)

    def record_use(self, main: YamuxConn) -> None:
        """Record that a main connection has got a further one."""
        peer = str(main.peer_id)
        self._most_used[peer] = max(self.most_used(peer), self.num_open(peer))

    # Requests of other peers

    def _pair(self, main: YamuxConn) -> Pair:
        self._pairs = {each: pair for each, pair in self._pairs.items() if not each.is_closed}
        if main not in self._pairs:
            self._pairs[main] = Pair(main, self)
        return self._pairs[main]

    async def _serve_wish(self, stream: Stream) -> None:
        if not self.host.network.receive_budget.is_member(stream.remote):
            await stream.reset()
            return
        with suppress(RemoteProtocolError):  # it gets no response
            request = decode_wish(await stream.read_exactly(WISH.size, TIMEOUT))
            await stream.write(self._pair(stream.connection).answer(request).encode(), TIMEOUT)

    async def _accept(self, session: NoiseSession) -> trio.Event:
        """As ``BoundedSwarm.accept_further``. The token is valid only for its own peer."""
        token, slot = decode_join(await session.read(JOIN.size))
        for main, pair in self._pairs.items():
            is_named = main.peer_id == session.remote_peer and pair.token == token
            if is_named and session.path.local is not None and pair.can_add(slot):
                await session.write(JOINED)
                if not self._is_leaving_room:
                    self._is_leaving_room = True
                    self.host.start_soon(self._leave_room)
                return pair.add(slot, session).event_closed
        raise RemoteProtocolError("a further connection that was not agreed on")

    async def _leave_room(self) -> None:
        """While a member is missing, accept one connection fewer from each peer.

        A firewall may limit the connections from one IP address, which two sites can share. This
        host sees neither that limit nor the refused dials.
        """
        while self._is_leaving_room:
            await trio.sleep(ROOM_INTERVAL)
            accepted = {
                main: pair.group.further
                for main, pair in self._pairs.items()
                if not (main.is_initiator or main.is_closed)
                and (pair.group.further or main in self._reduced)
            }
            self._is_leaving_room = bool(accepted)
            if not (accepted and self.lacks_member()):
                self._reduced.clear()
                continue
            self._reduced = {
                main: self._reduced.get(main, len(further)) for main, further in accepted.items()
            }
            for main, further in accepted.items():
                for slot, connection in further.items():
                    if slot >= self._reduced[main]:
                        connection.close_now()


def _can_have_further(main: YamuxConn) -> bool:
    """Whether a connection runs directly on TCP to another machine, which can be dialled again.

    Only the side that has dialled knows whether it has punched a hole instead.
    """
    path = main.secured_conn.path
    if path.local is None or path.remote is None or ip_address(path.remote[0]).is_loopback:
        return False
    return path.is_dialled or not main.is_initiator

"""Gives members and relays on long paths further connections, within the limits of one host."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from ipaddress import ip_address
from typing import cast

import trio

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.overlay.connection.noise import NoiseSession
from p2pfl_torrent.overlay.connection.yamux import YamuxConn
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.parallel.connection_group import ConnectionGroup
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
LIMIT_INTERVAL = 3.0  # seconds between two checks whether a limit has fallen
MAX_REMEMBERED = 1024  # peers in ``most_used``, since a bootstrap node runs for many swarms

MAX_FURTHER = 64
"""Further connections of a host. They do not count among ``HostLimits.connections``, so they never
take the place of a main connection."""

MAX_UNACKNOWLEDGED = 24 << 20
"""Bytes that all further connections keep until they are acknowledged. A link of 1 Gbit/s carries
that much in 200 ms. Pairs have equal shares, so a peer that freezes takes none from the others."""

MAX_OF_HOP = 8 << 20  # of these bytes, for one hop of circuits, so that a frozen peer leaves enough


def usual_connections(num_neighbours: int) -> int:
    """Return how many connections a peer with so many neighbours allows to each."""
    return max(1, min(USUAL_MOST, USUAL_TOTAL // max(1, num_neighbours)))


class ParallelConnections:
    """The pairs of a host. Nothing is sent or opened before a long transfer on a long path.

    Args:
        per_peer: returns how many connections a member may have, with the main one.
        can_be_dialled_by: finds out whether a connected member can dial this host.
        per_hop: replaces ``per_peer`` for a main connection that carries circuits. By default,
            such connections share MAX_FURTHER.

    Attributes:
        bytes_on_long_paths: the weights that the host has sent to distant members.
        lacks_member: returns whether a member is missing, for which a firewall must have room.
    """

    def __init__(
        self,
        host: Host,
        per_peer: Callable[[], int] = lambda: 1,
        can_be_dialled_by: Callable[[str], Awaitable[bool]] | None = None,
        per_hop: int = 0,
    ) -> None:
        self.host = host
        self.can_be_dialled_by = can_be_dialled_by
        self.bytes_on_long_paths = 0
        self.lacks_member: Callable[[], bool] = lambda: False
        self._per_peer = per_peer
        self._per_hop = per_hop
        self._pairs: dict[YamuxConn, Pair] = {}
        self._reduced: dict[YamuxConn, int] = {}  # what ``_leave_room`` allows each
        self._is_applying_limits = False
        self._most_used: dict[str, int] = {}

    def start(self) -> None:
        """Accept wishes and further connections from now on."""
        # Public, since a bootstrap node passes no admission check. The handler refuses strangers.
        self.host.set_handler(PROTOCOL_ID, self._serve_wish, public=True)
        self.host.network.accept_further = self._accept
        self.host.on_circuit = self._spread_circuits
        for conn in self.host.network.get_connections():
            self._spread_circuits(cast(YamuxConn, conn.muxed_conn))

    def stop(self) -> None:
        """Accept no more of them. Open further connections end with their main ones."""
        self.host.network.accept_further = None
        self.host.on_circuit = lambda conn: None
        self.host.remove_handler(PROTOCOL_ID)

    def spread(self, stream: Stream) -> None:
        """Let what this side writes to a stream take further connections, where that pays."""
        if _can_have_further(stream.connection):
            stream.set_spreader(self._pair(stream.connection))

    def _spread_circuits(self, main: YamuxConn) -> None:
        for stream in main.streams.values():
            if stream.is_circuit and _can_have_further(main):
                pair = self._pair(main)
                stream.spreader = pair
                pair.group.carries_circuits = True

    def num_open(self, peer: str) -> int:
        """Return how many connections carry weights to and from a peer, or its relay."""
        next_hop = self._next_hop(peer)
        pairs = (pair for main, pair in self._pairs.items() if str(main.peer_id) == next_hop)
        return 1 + max((len(pair.group.further) for pair in pairs), default=0)

    def most_used(self, peer: str) -> int:
        """Return the highest ``num_open`` of a peer so far."""
        return max(self._most_used.get(each, 1) for each in (peer, self._next_hop(peer)))

    def _next_hop(self, peer: str) -> str:
        relay = self.host.relay_of(peer) if self._pairs else ""
        return relay or peer

    # Called by the pairs

    def allowed(self, main: YamuxConn) -> int:
        """Return how many connections this side allows, with this main one."""
        if not (main.leads_to_member() and _can_have_further(main)):
            return 1
        if _has_open_circuit(main):
            users = {main} | {each for each, pair in self._pairs.items() if pair.token}
            usual = self._per_hop or min(USUAL_MOST, 1 + max(1, MAX_FURTHER // len(users)))
        else:
            usual = self._per_peer()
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

    def max_unacknowledged(self, group: ConnectionGroup) -> int:
        """Return a group's share of MAX_UNACKNOWLEDGED."""
        num_pairs = sum(bool(pair.group.further) for pair in self._pairs.values())
        share = MAX_UNACKNOWLEDGED // max(1, num_pairs)
        if not group.carries_circuits:
            return share
        # Anybody's swarm may use a bootstrap node, so what others hold beyond their shares counts.
        held = sum(pair.group.held_bytes for pair in self._pairs.values() if pair.token)
        return min(share, MAX_OF_HOP, MAX_UNACKNOWLEDGED - held + group.held_bytes)

    def record_use(self, main: YamuxConn) -> None:
        """Record that a main connection has got a further one."""
        peer = str(main.peer_id)
        most = self._most_used.pop(peer, 1)  # so that it becomes the newest entry
        self._most_used[peer] = max(most, self.num_open(peer))
        if len(self._most_used) > MAX_REMEMBERED:
            del self._most_used[next(iter(self._most_used))]
        if _is_watched(self._pair(main).group) and not self._is_applying_limits:
            self._is_applying_limits = True
            self.host.start_soon(self._apply_limits)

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
            if is_named and session.path.remote is not None and pair.can_add(slot):
                await session.write(JOINED)
                return pair.add(slot, session).event_closed
        raise RemoteProtocolError("a further connection that was not agreed on")

    async def _apply_limits(self) -> None:
        """Close further connections whose limit has fallen, while there are any to watch.

        The side that was dialled does this. So does a relayed peer, since its relay may not know
        which member is missing.
        """
        while self._is_applying_limits:
            await trio.sleep(LIMIT_INTERVAL)
            groups = [
                pair.group
                for main, pair in self._pairs.items()
                if _is_watched(pair.group) and (pair.group.further or main in self._reduced)
            ]
            self._is_applying_limits = bool(groups)
            self._leave_room(groups)
            for group in groups:
                if group.carries_circuits:
                    group.close_further(first_slot=self.allowed(group.main))
                elif group.main in self._reduced:
                    group.close_further(first_slot=self._reduced[group.main])

    def _leave_room(self, groups: list[ConnectionGroup]) -> None:
        """While a member is missing, allow each of these groups one connection fewer.

        A firewall may limit the connections from one IP address, which two sites can share. This
        host sees neither that limit nor the refused dials.
        """
        if groups and self.lacks_member():
            self._reduced = {
                group.main: self._reduced.get(group.main, len(group.further)) for group in groups
            }
        else:
            self._reduced.clear()


def _has_open_circuit(main: YamuxConn) -> bool:
    return any(stream.is_circuit for stream in main.streams.values())


def _is_watched(group: ConnectionGroup) -> bool:
    """Whether ``_apply_limits`` checks a group."""
    return not group.main.is_closed and (group.carries_circuits or not group.main.is_initiator)


def _can_have_further(main: YamuxConn) -> bool:
    """Whether a connection leads to another machine, on a path that can be dialled again.

    Only the side that has dialled knows whether it has punched a hole instead. A WebSocket on
    loopback may come from far away, through a web server.
    """
    path = main.secured_conn.path
    if path.local and path.remote and ip_address(path.remote[0]).is_loopback:
        return False
    return (path.redial if main.is_initiator else path.remote) is not None

"""Opens and closes the further connections of one main connection, as both sides wish."""

import logging
import os
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import Protocol

import trio

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.overlay.connection.noise import NoiseSession
from p2pfl_torrent.overlay.connection.yamux import YamuxConn
from p2pfl_torrent.overlay.connection.yamux_stream import YamuxStream
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.parallel.connection_group import ConnectionGroup
from p2pfl_torrent.overlay.parallel.further_connection import FurtherConnection, Segment
from p2pfl_torrent.overlay.parallel.hop_limit import HopLimit
from p2pfl_torrent.overlay.parallel.messages import (
    JOIN,
    JOINED,
    PROTOCOL_ID,
    TOKEN_BYTES,
    WISH,
    Wish,
    decode_wish,
)
from p2pfl_torrent.overlay.parallel.trial_rule import Sample, Sampler, Situation, TrialRule

log = logging.getLogger(__name__)

TIMEOUT = 30.0  # seconds for a wish and its response, and for opening a further connection
DIAL_PAUSE = 1.0  # seconds after dialling, so that the other side cannot cause a flood of dials
DRAIN_SECONDS = 5.0  # that the last segments of a failed trial may take before they are sent again


class Owner(Protocol):
    """What a pair needs of its host's ``ParallelConnections``, which describes it."""

    host: Host
    bytes_on_long_paths: int
    can_be_dialled_by: Callable[[str], Awaitable[bool]] | None

    def allowed(self, main: YamuxConn) -> int: ...

    def has_room(self, main: YamuxConn) -> bool: ...

    def pairs(self) -> list[Pair]: ...

    def max_unacknowledged(self, group: ConnectionGroup) -> int: ...

    def record_use(self, main: YamuxConn) -> None: ...


class Pair:
    """This side of a main connection. It is the ``Spreader`` of the streams that carry weights.

    Each side decides for its own data whether it wants further connections. The side that has
    dialled the main connection dials them, and they stay open until neither side wants them.

    Attributes:
        token: as in :class:`Wish`; empty until a wish was sent or received.
    """

    def __init__(self, main: YamuxConn, owner: Owner) -> None:
        self.group = ConnectionGroup(main, self._on_acknowledged, self._max_unacknowledged)
        self.token = b""
        self._main = main
        self._owner = owner
        self._sampler = Sampler()
        self._was_drained = True  # whether the last acknowledgement has covered all segments
        self._rule = TrialRule()
        self._hop_limit = HopLimit()
        self._requesting = trio.StrictFIFOLock()
        self._wish_to_serve: Wish | None = None  # the other side's latest, if a dial is due
        self._is_dialling = False
        self._is_way_back_tested = False
        self._way_back_found = trio.Event()  # set if the other side can dial this one

    @property
    def has_kept_further(self) -> bool:
        """Whether further connections are open, and have passed this side's trial."""
        return self._rule.is_kept and bool(self.group.further)

    @property
    def _is_relay(self) -> bool:
        """Whether this side relays for the other. Then the other's link is the likely limit."""
        return self.group.carries_circuits and not self._main.is_initiator

    # The streams' writes

    @property
    def is_spreading(self) -> bool:
        """As ``Spreader.is_spreading``."""
        return self._rule.is_wanted and bool(self.group.further)

    async def send_segments(self, stream: YamuxStream, offset: int, data: bytes) -> None:
        """As ``Spreader.send_segments``."""
        await self.group.send(Segment(stream, offset, memoryview(data)))

    def _max_unacknowledged(self) -> int:
        if not self._rule.is_wanted:
            return 0
        share = self._owner.max_unacknowledged(self.group)
        # A trial must show what the connections can carry.
        return int(min(share, self._hop_limit.max_bytes)) if self._rule.is_kept else share

    def begin_frame(self) -> None:
        """As ``Spreader.begin_frame``."""
        if not self._main.round_trip:  # this side has opened no stream on the connection
            self._main.ping_once()
        self._end_pause()

    def end_frame(self, size: int) -> None:
        """As ``Spreader.end_frame``."""
        if self._main.has_long_path_to_member():
            self._count(size)

    def _on_acknowledged(self, size: int) -> None:
        """Count segments when they have arrived, since many connections can buffer much.

        Those of the main connection get no acknowledgement. It is taken to carry an equal share.
        """
        begins_transfer = self._was_drained and self._end_pause()
        self._was_drained = not self.group.unacknowledged_bytes
        if not begins_transfer:  # else it is unknown how long these bytes have taken
            self._count(size + size // max(1, len(self.group.further)))

    def _end_pause(self) -> bool:
        host_bytes = self._owner.bytes_on_long_paths
        return self._sampler.end_pause(host_bytes, self._main.round_trip, trio.current_time())

    def _count(self, size: int) -> None:
        self._owner.bytes_on_long_paths += size
        host_bytes = self._owner.bytes_on_long_paths
        now = trio.current_time()
        if sample := self._sampler.add(size, host_bytes, self._main.round_trip, now):
            if self.group.carries_circuits:
                sample = self._as_sample_of_hop(sample)
                ping = self._main.latest_round_trip()
                self._hop_limit.record(sample.own_rate, ping, self._main.round_trip)
                self._main.ping_once()
            self.group.fit_segments_to(sample.rate)
            self._record(sample, now)

    def _as_sample_of_hop(self, sample: Sample) -> Sample:
        """Count all bytes so far as one transfer, since a hop often pauses for the other one."""
        rate = sample.own_rate if self._is_relay else sample.rate
        return replace(sample, rate=rate, transfer_bytes=self._main.send_queue.bytes_sent)

    def _record(self, sample: Sample, now: float) -> None:
        if self._owner.allowed(self._main) == 1 and not self._rule.is_wanted:
            return
        related = [] if self._is_relay else self._owner.pairs()
        others = [pair for pair in related if pair is not self and not pair._is_relay]
        situation = Situation(
            has_further=bool(self.group.further),
            has_lost=bool(self.group.lost_slots),
            others_have_kept=any(pair.has_kept_further for pair in others),
            failed_rates=tuple(filter(None, (pair._rule.failed_rate(now) for pair in others))),
            is_hop=self.group.carries_circuits,
        )
        if not self._rule.record(sample, situation, now):
            return
        self._start()
        self._owner.host.start_soon(self._request)
        if failed_rate := self._rule.failed_rate(now):
            for pair in others:
                if pair._rule.share_failure(failed_rate, now):
                    self._owner.host.start_soon(pair._request)

    # The agreement

    def _start(self) -> None:
        """Accept segments from now on, unless that has begun already."""
        if not self.token:
            self.token = os.urandom(TOKEN_BYTES)
            self._main.accepts_segments = True
            self._owner.host.start_soon(self.group.run)

    def _own_wish(self, lost_slots: frozenset[int] = frozenset()) -> Wish:
        return Wish(self._rule.is_wanted, self._owner.allowed(self._main), lost_slots, self.token)

    async def _request(self) -> None:
        """Send this side's wish. A relay of another project refuses the stream."""
        lost_slots = frozenset(self.group.lost_slots)
        self.group.lost_slots.clear()
        async with self._requesting:
            with trio.move_on_after(DRAIN_SECONDS):
                while not self._rule.is_wanted and self.group.unacknowledged_bytes:  # noqa: ASYNC110
                    await trio.sleep(self._main.round_trip)
            with suppress(EdgeClosedError, RemoteProtocolError):
                response = await self._exchange(self._own_wish(lost_slots))
                if self._rule.is_wanted:
                    self._dial_missing(response)
                elif not response.is_wanted:
                    self._wish_to_serve = None

    async def _exchange(self, request: Wish) -> Wish:
        host = self._owner.host
        connections = host.network.open_connections(self._main.peer_id)
        conn = next((each for each in connections if each.muxed_conn is self._main), None)
        if conn is None:
            raise EdgeClosedError("the main connection is closed")
        stream = await host.open_stream(str(self._main.peer_id), PROTOCOL_ID, TIMEOUT, conn=conn)
        try:
            await stream.write(request.encode(), TIMEOUT)
            return decode_wish(await stream.read_exactly(WISH.size, TIMEOUT))
        finally:
            await stream.reset()

    def answer(self, request: Wish) -> Wish:
        """Act on the other side's wish, and return this side's."""
        self._start()
        for slot in request.lost_slots & self.group.further.keys():
            self.group.further[slot].close_now()
        if request.is_wanted:
            self._dial_missing(request)
        elif not self._rule.is_wanted:
            self._wish_to_serve = None
            self.group.close_further()
        return self._own_wish()

    # Opening further connections

    def _dial_missing(self, wish: Wish) -> None:
        """Fill the empty slots that both sides allow, if this side has dialled the main one."""
        if self._main.is_initiator:
            self._wish_to_serve = wish
            if not self._is_dialling:
                self._is_dialling = True
                self._owner.host.start_soon(self._serve_wishes)

    async def _serve_wishes(self) -> None:
        while (wish := self._wish_to_serve) is not None and not self._main.is_closed:
            await self._dial_slots(wish)
            if self._wish_to_serve is wish:
                self._wish_to_serve = None
            await trio.sleep(DIAL_PAUSE)
        self._is_dialling = False

    async def _dial_slots(self, wish: Wish) -> None:
        """Dial once for each empty slot, unless another wish replaces this one.

        A firewall that limits new connections must still let a lost main connection be replaced.
        So the dials stay below the usual limit, unless the other side can dial this one instead.
        """
        redial = self._main.secured_conn.path.redial
        if redial is None:
            return
        backoff = self._owner.host.network.backoff
        allowed = min(wish.allowed, self._owner.allowed(self._main))
        slots = [slot for slot in range(1, allowed) if self._is_empty(slot)]

        async def dial(slot: int) -> None:
            await self._dial(slot, wish.token)
            if self._is_empty(slot):  # the rest would be refused too
                slots.clear()

        async with trio.open_nursery() as nursery:
            while slots and self._wish_to_serve is wish and not self._main.is_closed:
                spare = max(0, backoff.spare_dials(redial.endpoint) - len(nursery.child_tasks))
                count = len(slots) if self._way_back_found.is_set() else spare
                if self._owner.has_room(self._main):
                    for slot in slots[:count]:
                        nursery.start_soon(dial, slot)
                del slots[:count]
                if slots:
                    await self._wait_for_way_back()

    def _is_empty(self, slot: int) -> bool:
        connection = self.group.further.get(slot)
        return connection is None or connection.event_closed.is_set()

    async def _wait_for_way_back(self) -> None:
        """Wait up to DIAL_PAUSE for proof that the other side can dial this one."""
        # A bootstrap node dials nobody.
        can_be_dialled_by = None if self.group.carries_circuits else self._owner.can_be_dialled_by

        async def test() -> None:
            if can_be_dialled_by and await can_be_dialled_by(str(self._main.peer_id)):
                self._way_back_found.set()

        if not self._is_way_back_tested:
            self._is_way_back_tested = True
            self._owner.host.start_soon(test)
        with trio.move_on_after(DIAL_PAUSE):
            await self._way_back_found.wait()

    async def _dial(self, slot: int, token: bytes) -> None:
        """Open a further connection. If a firewall or the other side refuses it, that is all."""
        try:
            with ExitStack() as on_failure, trio.fail_after(TIMEOUT):
                session = await self._owner.host.network.dial_further(self._main)
                on_failure.callback(session.close_now)
                await session.write(JOIN.pack(token, slot))
                if await session.read(len(JOINED)) == JOINED and self.can_add(slot):
                    self.add(slot, session)
                    on_failure.pop_all()
        except Exception:  # py-libp2p has no common error class for a failed handshake
            log.debug("no further connection to %s", self._main.peer_id, exc_info=True)

    def can_add(self, slot: int) -> bool:
        """Whether this side's limits allow a connection in a slot."""
        has_room = slot in self.group.further or self._owner.has_room(self._main)
        return has_room and slot < self._owner.allowed(self._main)

    def add(self, slot: int, session: NoiseSession) -> FurtherConnection:
        """Begin to use a further connection."""
        connection = self.group.add(slot, session)
        self._owner.record_use(self._main)
        return connection

"""Uses the peers on the local network like bootstrap nodes, for ``network.lan``."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass

import trio

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import PeerDiscovered
from p2pfl_torrent.exchange.membership_driver import MembershipDriver

SEARCH_SECONDS = 2.0  # a peer may delay its answer by a second (RFC 6762, section 6)
SEARCH_POLL = 0.05

MAX_LAN_CONTACTS = 4
"""Peers that are contacted at a time. Anybody on the network can announce peers."""

CONTACT_INTERVAL = 1.0  # seconds; doubles with each contact that does not make a peer a member
LONGEST_CONTACT_INTERVAL = 60.0

Announced = Mapping[PeerId, tuple[str, ...]]


@dataclass(slots=True)
class _Backoff:
    due_at: float = -math.inf
    interval: float = CONTACT_INTERVAL


class LanSearch:
    """Contacts the peers that announce this peer's swarm name.

    Args:
        announced: returns these peers with their addresses.
        emit: reports each peer when it is first contacted.
    """

    def __init__(
        self,
        announced: Callable[[], Announced],
        emit: Callable[[PeerDiscovered], None],
        rng: random.Random,
    ) -> None:
        self._announced = announced
        self._emit = emit
        self._rng = rng
        self._contacted: dict[PeerId, _Backoff] = {}

    async def first_addresses(self) -> list[str]:
        """Return the addresses of the first peers that answer; none if this peer is alone."""
        with trio.move_on_after(SEARCH_SECONDS):
            while not self._announced():  # noqa: ASYNC110 - another thread fills that table
                await trio.sleep(SEARCH_POLL)
        self._contacted.clear()  # this may be the second search, with other terms
        chosen = self._take_due(self._announced())
        return [address for addrs in chosen.values() for address in addrs]

    async def run(self, membership: MembershipDriver) -> None:
        """Synchronise with announced peers that are not members, until cancelled.

        If peers that started together have founded two swarms, this makes one of them give way.
        """
        while True:
            announced = self._announced()
            members = {member.peer for member in membership.machine.roster()}
            self._contacted = {p: each for p, each in self._contacted.items() if p in announced}
            for peer in members & announced.keys():
                self._backoff_of(peer, announced[peer]).interval = CONTACT_INTERVAL
            strangers = {peer: addrs for peer, addrs in announced.items() if peer not in members}
            async with trio.open_nursery() as nursery:
                for peer, addrs in self._take_due(strangers).items():
                    nursery.start_soon(membership.introduce, peer, addrs)
            await trio.sleep(CONTACT_INTERVAL)

    def _take_due(self, peers: Announced) -> Announced:
        """Choose the peers to contact now, and postpone their next contact."""
        now = trio.current_time()
        due = [peer for peer in peers if self._contacted.get(peer, _Backoff()).due_at <= now]
        chosen = self._rng.sample(due, min(MAX_LAN_CONTACTS, len(due)))
        for peer in chosen:
            backoff = self._backoff_of(peer, peers[peer])
            backoff.due_at = now + backoff.interval
            backoff.interval = min(2 * backoff.interval, LONGEST_CONTACT_INTERVAL)
        return {peer: peers[peer] for peer in chosen}

    def _backoff_of(self, peer: PeerId, addrs: tuple[str, ...]) -> _Backoff:
        if peer not in self._contacted:
            self._emit(PeerDiscovered(peer, addrs[0]))
        return self._contacted.setdefault(peer, _Backoff())

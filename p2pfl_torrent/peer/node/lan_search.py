"""Uses the peers on the local network like bootstrap nodes, for ``network.lan``."""

import math
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass

import trio

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import EdgeChanged, PeerDiscovered, PeerEvent
from p2pfl_torrent.drivers.membership_driver import MembershipDriver
from p2pfl_torrent.overlay.connection.dialing import DialError
from p2pfl_torrent.overlay.host import Host

SEARCH_SECONDS = 2.0  # a peer may delay its answer by a second (RFC 6762, section 6)
SEARCH_POLL = 0.05
CONNECT_TIMEOUT = 10.0  # seconds

MAX_LAN_CONTACTS = 4
"""Peers that are contacted at a time. Anybody on the network can announce peers."""

CONTACT_INTERVAL = 1.0  # seconds; doubles with each contact that does not make a peer a member
LONGEST_CONTACT_INTERVAL = 60.0

Announced = Mapping[PeerId, tuple[str, ...]]


@dataclass(slots=True)
class _Contact:
    """An announced peer.

    Attributes:
        is_new: it has been neither reached nor reported as unreachable.
    """

    due_at: float = -math.inf
    interval: float = CONTACT_INTERVAL
    is_new: bool = True


class LanSearch:
    """Contacts the peers that announce this peer's swarm name.

    Args:
        announced: returns these peers with their addresses.
        emit: reports each peer once, and once more if it cannot be reached.
    """

    def __init__(
        self,
        host: Host,
        announced: Callable[[], Announced],
        emit: Callable[[PeerEvent], None],
        rng: random.Random,
    ) -> None:
        self._host = host
        self._announced = announced
        self._emit = emit
        self._rng = rng
        self._contacts: dict[PeerId, _Contact] = {}

    async def first_addresses(self) -> list[str]:
        """Return the addresses of the first peers that answer; none if this peer is alone."""
        with trio.move_on_after(SEARCH_SECONDS):
            while not self._announced():  # noqa: ASYNC110 - another thread fills that table
                await trio.sleep(SEARCH_POLL)
        return [address for addrs in self._choose(self._announced()).values() for address in addrs]

    async def run(self, membership: MembershipDriver) -> None:
        """Synchronise with announced peers that are no members or have moved, until cancelled.

        If peers that started together have founded two swarms, this makes one of them give way.
        """
        while True:
            announced, now = self._announced(), trio.current_time()
            members = {
                member.peer
                for member in membership.machine.roster()
                if not self._has_moved(member.peer, announced, membership)
            }
            self._contacts = {
                peer: one for peer, one in self._contacts.items() if peer in announced
            }
            for peer in members & announced.keys():
                self._report_once(peer, announced[peer])
                self._contacts[peer] = _Contact(is_new=False)
            due = {
                peer: addrs
                for peer, addrs in announced.items()
                if peer not in members and self._contacts.get(peer, _Contact()).due_at <= now
            }
            async with trio.open_nursery() as nursery:
                for peer, addrs in self._choose(due).items():
                    nursery.start_soon(self._contact, membership, peer, addrs)
            await trio.sleep(CONTACT_INTERVAL)

    def _has_moved(self, peer: PeerId, announced: Announced, membership: MembershipDriver) -> bool:
        """Whether a member without a connection announces an address that its record lacks."""
        is_new = not set(announced.get(peer, ())).issubset(membership.machine.addrs(peer))
        return is_new and self._host.path_to(peer) is None

    def _choose(self, peers: Announced) -> Announced:
        """Choose the peers to contact now."""
        chosen = self._rng.sample(sorted(peers), min(MAX_LAN_CONTACTS, len(peers)))
        for peer in chosen:
            self._report_once(peer, peers[peer])
        return {peer: peers[peer] for peer in chosen}

    def _report_once(self, peer: PeerId, addrs: tuple[str, ...]) -> None:
        if peer not in self._contacts:
            self._contacts[peer] = _Contact()
            self._emit(PeerDiscovered(peer, addrs[0]))

    async def _contact(
        self, membership: MembershipDriver, peer: PeerId, addrs: tuple[str, ...]
    ) -> None:
        contact = self._contacts[peer]
        try:
            await self._host.connect(peer, addrs, CONNECT_TIMEOUT)
        except DialError as error:
            if contact.is_new:
                reason = f"{error}; check the firewall of its machine"
                self._emit(EdgeChanged(peer, "unreachable", reason))
        else:
            await membership.introduce(peer, addrs)
        contact.is_new = False
        contact.due_at = trio.current_time() + contact.interval
        contact.interval = min(2 * contact.interval, LONGEST_CONTACT_INTERVAL)

"""Stops a run at its start if two members need a connection, and cannot get one.

Each of the two names the other in its record. So both are known to be running, every site has the
same evidence, and no single member can stop the others (docs/specs/reachability.md).
"""

from collections import Counter

import trio

from p2pfl_torrent.core.errors import JoinError
from p2pfl_torrent.core.membership.local_health import OVERLOADED
from p2pfl_torrent.core.membership.statements import MemberRecord
from p2pfl_torrent.core.peers import PeerId, is_hidden, lacks_relay
from p2pfl_torrent.drivers.exchange_driver import ExchangeDriver
from p2pfl_torrent.drivers.membership_driver import MembershipDriver
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.reach.nat_traversal import NatTraversal

CHECK_INTERVAL = 0.5  # seconds. Checks are counted, so that a pause of this process adds no time.
HIDDEN_CHECKS = 20  # without a connection, if both members are hidden and are refused by all relays
OTHER_CHECKS = 180  # otherwise: enough for three slow dials, or for a detour through a relay
CONFIRMING_CHECKS = 4  # for which two members must name each other
SPREADING_CHECKS = 4  # for which this peer stays afterwards, so that all sites get both records
DOUBT_CHECKS = 2 * HIDDEN_CHECKS  # for which the training waits for the outcome

NO_PATH = (
    "{} and {} cannot reach each other and nobody relays between them, so the rounds would stall: "
    "open a port at one of the two (network.listen), or set network.relay: true at a site that "
    "both can reach."
)

Pair = tuple[PeerId, PeerId]


class PathCheck:
    """Announces a member that this peer needs and has never reached, and looks for such pairs."""

    def __init__(
        self,
        host: Host,
        traversal: NatTraversal,
        exchange: ExchangeDriver,
        membership: MembershipDriver,
    ) -> None:
        self._host = host
        self._exchange = exchange
        self._driver = membership
        self._membership = membership.machine
        self._traversal = traversal
        self._reached: set[PeerId] = set()
        self._missed_checks: Counter[PeerId] = Counter()
        self._first_round = 0  # since this peer was started
        self._pair: Pair | None = None
        self._pair_checks = 0

    def check(self) -> None:
        """Count one check. Call this every CHECK_INTERVAL seconds.

        Raises:
            JoinError: two members have no path, and this peer must stop.
        """
        self._first_round = self._first_round or self._exchange.machine.round
        self._count_missing_paths()
        self._driver.set_no_path(self._member_without_path())
        if self._pair_checks < CONFIRMING_CHECKS and (pair := self._find_pair()) != self._pair:
            self._pair = pair
            self._pair_checks = 0
        if self._pair is not None:
            self._pair_checks += 1
            if self._pair_checks >= CONFIRMING_CHECKS + SPREADING_CHECKS:
                raise JoinError(NO_PATH.format(*self._pair))

    async def wait_while_in_doubt(self) -> None:
        """Keep the program from training while ``check`` is likely to stop the run."""
        for _ in range(DOUBT_CHECKS):
            if self._pair is None and not self._is_in_doubt():
                return
            await trio.sleep(CHECK_INTERVAL)

    def usable_neighbours(self) -> list[PeerId]:
        """Return the neighbours, without those that have no path if others pass their data on."""
        neighbours = list(self._exchange.neighbours)
        if self._needs_all_edges():
            return neighbours
        usable = [
            peer
            for peer in neighbours
            if self._host.path_to(peer) is not None or not self._are_both_hidden(peer)
        ]
        return usable or neighbours

    def _is_in_doubt(self) -> bool:
        if not self._needs_all_edges() or self._exchange.machine.round > 1:
            return False
        roster = self._membership.roster()
        hidden = {member.peer for member in roster if lacks_relay(member.addrs)}
        return len(hidden) > 1

    def _needs_all_edges(self) -> bool:
        """Whether no other member can pass on what a neighbour sends."""
        return not self._exchange.machine.mode.relays_later_rounds

    def _count_missing_paths(self) -> None:
        membership = self._membership
        machine = self._exchange.machine
        present = membership.joining() | {member.peer for member in membership.roster()}
        connected = present.intersection(self._host.connected_peers())
        self._reached |= connected
        # A member that is still to come may be able to relay.
        is_complete = machine.round > 0 or len(present) >= machine.round_terms.client_num
        if not is_complete or membership.health_multiplier >= OVERLOADED:
            return
        needed = set(self._exchange.neighbours) if self._needs_all_edges() else set()
        if not connected and all(is_hidden(membership.addrs(peer)) for peer in present):
            needed.update(filter(self._are_both_hidden, present - {membership.local}))
        self._missed_checks.update((needed & present) - self._reached)

    def _are_both_hidden(self, other: PeerId) -> bool:
        """Whether neither this peer nor another can be dialled, or can get a relay."""
        both = (self._membership.addrs(peer) for peer in (self._membership.local, other))
        return all(map(lacks_relay, both)) and self._traversal.are_relays_refused

    def _member_without_path(self) -> PeerId | None:
        """Return the first such member. So the first one of all is named by the one it names."""
        candidates = self._missed_checks.keys() - self._reached
        if not candidates:
            return None
        overdue = [
            peer
            for peer in candidates - self._membership.left()
            if self._missed_checks[peer]
            >= (HIDDEN_CHECKS if self._are_both_hidden(peer) else OTHER_CHECKS)
        ]
        return min(overdue, key=lambda peer: (peer in self._membership.dead(), peer), default=None)

    def _find_pair(self) -> Pair | None:
        """Return two members that name each other, if this peer must stop because of them."""
        if self._exchange.machine.round > self._first_round:
            return None
        table = self._membership.member_table
        named = self._membership.missing_paths
        for one, other in sorted(named.items()):
            if one < other and named.get(other) == one:
                pair = one, other
                if self._must_stop([record for record in map(table.get, pair) if record]):
                    return pair
        return None

    def _must_stop(self, ends: list[MemberRecord]) -> bool:
        """At the start of a run all sites stop. Later, only the end that has joined last does."""
        latest = max(end.joined_round for end in ends)
        if latest <= 1 and self._exchange.machine.round <= 1:
            return True
        local = self._membership.local
        return any(end.peer == local and end.joined_round == latest for end in ends)

"""Tracks the live members of a swarm, and chooses this peer's neighbours among them."""

from collections.abc import Mapping

import trio

from p2pfl_torrent.core.membership.membership_effects import Member
from p2pfl_torrent.core.membership.overlay_topology import (
    REDRAW_INTERVAL,
    round_overlay,
    topology_of_round,
)
from p2pfl_torrent.core.peers import PeerId, is_hidden
from p2pfl_torrent.drivers.exchange_driver import ExchangeDriver
from p2pfl_torrent.drivers.membership_driver import MembershipDriver
from p2pfl_torrent.peer.network.gossip_topics import GossipTopics
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.store import StoreError, save_addresses

SETTLING_SECONDS = 2.0  # without a change of the roster
MOST_SETTLING_SECONDS = 10.0


class Neighbourhood:
    """Gives the exchange, the membership driver and the gossip topics the same neighbours.

    Attributes:
        members: the live members in roster order, this peer included.
    """

    def __init__(
        self,
        local: LocalPeer,
        exchange: ExchangeDriver,
        membership: MembershipDriver,
        topics: GossipTopics,
    ) -> None:
        self.members: Mapping[PeerId, Member] = {}
        self._local = local
        self._exchange = exchange
        self._membership = membership
        self._topics = topics
        self._roster_changed = trio.Event()

    def others(self) -> list[PeerId]:
        """Return the other live members, those with an open stream first."""
        edges = self._exchange.edges
        others = [peer for peer in self.members if peer != self._local.id]
        return sorted(others, key=lambda peer: (peer not in edges, peer))

    def update_roster(self, roster: tuple[Member, ...]) -> None:
        """Set the live members. ``run`` chooses neighbours among them soon after."""
        self.members = {member.peer: member for member in roster}
        self._roster_changed.set()

    async def run(self) -> None:
        """Choose neighbours after roster changes, until cancelled.

        Changes within ``REDRAW_INTERVAL`` seconds are handled together.
        """
        while True:
            await self._roster_changed.wait()
            await self._wait_for_last_change()
            self._roster_changed = trio.Event()
            self.choose_neighbours()
            await self._save_addresses()
            await trio.sleep(REDRAW_INTERVAL)

    async def _wait_for_last_change(self) -> None:
        """Wait while members come or go in quick succession, at the start or the end of the run.

        Each of them changes a sparse overlay, and a peer would connect to most members in turn.
        """
        began = trio.current_time()
        while self._roster_changed.is_set() and self._expects_changes():
            self._roster_changed = trio.Event()
            slowdown = self._membership.machine.health_multiplier
            quiet_at = trio.current_time() + slowdown * SETTLING_SECONDS
            with trio.move_on_at(min(quiet_at, began + slowdown * MOST_SETTLING_SECONDS)):
                await self._roster_changed.wait()

    def _expects_changes(self) -> bool:
        machine = self._exchange.machine
        terms = machine.state.terms
        if terms.topology.type == "full":
            return False
        is_gathering = not machine.round and len(self.members) < terms.rounds.client_num
        return is_gathering or machine.round > terms.rounds.total

    def redraw(self) -> None:
        """Choose the neighbours of a new round.

        Raises:
            ConfigError: the function of a registered topology fails for a round of the run.
        """
        machine = self._exchange.machine
        terms = machine.state.terms
        if machine.round <= terms.rounds.total:
            topology_of_round(terms.topology, terms.seed, machine.round, terms.rounds.client_num)
        self.choose_neighbours()

    def choose_neighbours(self) -> None:
        """Compute the overlay of the current round, and use this peer's neighbours in it."""
        if self._local.id not in self.members:
            return
        machine = self._exchange.machine
        hidden = {peer for peer, member in self.members.items() if is_hidden(member.addrs)}
        if not machine.mode.passes_updates_on:
            hidden.clear()  # the overlay decides what is averaged: networks must not change that
        overlay = round_overlay(list(self.members), machine.state.terms, machine.round, hidden)
        addrs = {peer: self.members[peer].addrs for peer in overlay.get(self._local.id, ())}
        self._exchange.set_neighbours(addrs)
        self._membership.watch(addrs)
        self._topics.set_neighbours(addrs)

    async def _save_addresses(self) -> None:
        """Store the members' addresses, so that this peer finds them after a restart."""
        records = self._membership.machine.member_table
        addresses = {
            record.peer: record.multiaddrs
            for record in records
            if record.multiaddrs and record.peer != self._local.id
        }
        try:
            await trio.to_thread.run_sync(save_addresses, self._local.state_dir, addresses)
        except StoreError:
            pass  # such as a full disk: the addresses stored before may still be right

"""How the membership machines of simulated peers reach each other: by gossip and by requests.

A machine sends two kinds of requests: a probe, to see whether a member is alive, and a sync, to
exchange what both know about the members. A killed process refuses a connection at once. A frozen
one, and one behind a partition, does not answer, so the request times out.
"""

from collections.abc import Callable
from dataclasses import dataclass

from p2pfl_torrent.core.membership.member_messages import Sync, answer_sync, first_sync, second_sync
from p2pfl_torrent.core.membership.member_table import MemberTable
from p2pfl_torrent.core.membership.membership_effects import ProbeMember, SyncWith
from p2pfl_torrent.core.peers import PeerId
from simulation.faulty_network import FaultyNetwork
from simulation.simulated_process import SimulatedProcess

Reply = Callable[[], None]
"""Called in the process that sent a request, when the answer arrives."""


@dataclass
class BootstrapNode:
    """A bootstrap node, which knows the members but does not train."""

    name: PeerId
    member_table: MemberTable
    is_up: bool = True


class MembershipRpc:
    """Delivers the gossip and the requests of all membership machines on a network."""

    def __init__(self, network: FaultyNetwork, bootstrap_node: BootstrapNode) -> None:
        self.bootstrap_node = bootstrap_node
        self._network = network

    def gossip(self, sender: SimulatedProcess, data: bytes) -> None:
        """Send statements about members to all peers that gossip reaches."""
        for peer in self._network.nodes:
            self._network.gossip_to(
                sender.name, peer, lambda receiver: self._receive(receiver, data, sender.name)
            )

    def _receive(self, process: SimulatedProcess, data: bytes, sender: PeerId) -> None:
        self._network.run_in(process, lambda: _receive_statements(process, data, sender))

    # --- requests ----------------------------------------------------------------------------

    def request(self, process: SimulatedProcess, effect: ProbeMember | SyncWith) -> None:
        """Send the request that a membership machine asks for."""
        if isinstance(effect, ProbeMember):
            self._probe(process, effect)
        else:
            table = process.membership.member_table
            self._sync(process, effect, first_sync(table.swarm, table, effect.news))

    def _probe(self, process: SimulatedProcess, probe: ProbeMember) -> None:
        def answer(other: SimulatedProcess) -> Reply:
            other.mark_seen(process.name)
            if probe.news:
                _receive_statements(other, probe.news, process.name)
            record = other.membership.record()

            def reply() -> None:
                _receive_statements(process, record, probe.peer)
                finish(True)

            return reply

        def finish(is_alive: bool) -> None:
            process.apply_effects(
                process.membership.probe_finished(probe.peer, is_alive, process.now)
            )

        self._send(process, probe.peer, probe.timeout, answer, lambda: finish(False))

    def _sync(self, process: SimulatedProcess, effect: SyncWith, sync: Sync) -> None:
        if effect.peer == self.bootstrap_node.name:
            self._sync_with_bootstrap_node(process, sync)
            return

        def answer(other: SimulatedProcess) -> Reply:
            other.mark_seen(process.name)
            _receive_statements(other, sync.news, process.name)
            answered = answer_sync(other.membership.member_table, sync)

            def reply() -> None:
                process.mark_seen(effect.peer)
                _receive_statements(process, answered.news, effect.peer)
                if sync.fingerprints is None:
                    table = process.membership.member_table
                    second = second_sync(sync.swarm, table, answered)
                    if second is not None:
                        self._sync(process, effect, second)

            return reply

        self._send(process, effect.peer, effect.timeout, answer, lambda: None)

    def _sync_with_bootstrap_node(self, process: SimulatedProcess, sync: Sync) -> None:
        node, table = self.bootstrap_node, process.membership.member_table
        process.membership.request_finished(in_time=True)  # if it is down, it refuses at once
        if not node.is_up:
            return
        node.member_table.merge(sync.news)
        second = second_sync(sync.swarm, table, answer_sync(node.member_table, sync))
        if second is not None:
            node.member_table.merge(second.news)
            news = answer_sync(node.member_table, second).news
            _receive_statements(process, news, node.name)

    def _send(
        self,
        process: SimulatedProcess,
        peer: PeerId,
        timeout: float,
        answer: Callable[[SimulatedProcess], Reply],
        failed: Reply,
    ) -> None:
        """Open a connection, and send a request.

        Args:
            answer: called in the other process. Its result is called in this one if it arrives
                within ``timeout`` seconds.
            failed: called in this process if there is no answer.
        """
        network, is_over = self._network, False
        other = network.nodes.get(peer)
        latency = network.links.latency(process.name, peer) if other is not None else timeout

        def finish(action: Reply, in_time: bool) -> None:
            nonlocal is_over
            if not is_over:
                is_over = True
                process.membership.request_finished(in_time=in_time)
                action()

        def arrive() -> None:
            if network.is_silent(process.name, peer):
                return
            reply = failed if network.nodes[peer].killed else answer(network.process(peer))
            network.later(process, latency, lambda: finish(reply, True))

        network.at(network.now + 3 * latency, arrive)
        network.later(process, timeout, lambda: finish(failed, False))


def _receive_statements(process: SimulatedProcess, data: bytes, sender: PeerId) -> None:
    process.apply_effects(process.membership.receive_statements(data, sender, process.now))

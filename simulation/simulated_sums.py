"""Secure sums of a simulated peer: its requests travel on virtual time, and are lost in faults."""

from collections.abc import Callable

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.secure_sums.fixed_point import FixedPoint
from p2pfl_torrent.core.secure_sums.secure_rounds import SecureRounds
from p2pfl_torrent.core.secure_sums.sum_group import SumGroup
from p2pfl_torrent.core.secure_sums.sum_machine import FIRST_PAUSE, MAX_PAUSE, SumMachine
from p2pfl_torrent.core.secure_sums.sum_member import draw_secrets
from p2pfl_torrent.core.secure_sums.sum_messages import SumRequest, SumResponse
from simulation.faulty_network import FaultyNetwork
from simulation.simulated_network import sign_as, verify
from simulation.simulated_process import SimulatedProcess

POLL_INTERVAL = 0.05  # seconds between two checks of what a peer waits for


class SimulatedSums:
    """Does for a simulated peer what ``SumDriver`` does for a real one; a ``SumRuntime``.

    Args:
        members: the allowlist, sorted.
        everybody: the latest such object of each peer, to which this one is added.
    """

    def __init__(
        self,
        process: SimulatedProcess,
        network: FaultyNetwork,
        members: tuple[PeerId, ...],
        everybody: dict[PeerId, SimulatedSums],
    ) -> None:
        sign = sign_as(process.name)
        terms, layout = network.genesis.terms, network.layout
        assert terms.secure_sums is not None
        self._process = process
        self._network = network
        self._everybody = everybody
        everybody[process.name] = self
        self._busy: set[int] = set()  # members with a request under way, or in a pause
        fixed_point = FixedPoint(network.plan.layout, len(members), terms.secure_sums.range)
        self.machine = SumMachine(
            SumGroup(
                network.genesis.swarm_id, members, terms.secure_sums.needed, len(layout.chunks)
            ),
            process.name,
            lambda message: 2 * sign(message),  # a file has room for a signature of Ed25519
            lambda peer, message, signature: verify(peer, message, signature[:32]),
            live=lambda: process.members,
            last_dealt=process.disk.dealt_round,
        )
        self.rounds = SecureRounds(self, fixed_point, terms.rounds.exchange_timeout)

    # --- the runtime -------------------------------------------------------------------------

    async def wait_until(self, condition: Callable[[], bool], seconds: float) -> None:
        """See ``SumRuntime.wait_until``."""
        until = self._process.now + seconds
        self._work()
        while not condition() and self._process.now < until:
            await self._process.life.runtime.sleep(POLL_INTERVAL)
            self._work()

    async def compute[T](self, function: Callable[[], T]) -> T:
        """See ``SumRuntime.compute``."""
        return function()

    def _work(self) -> None:
        """Draw secrets if they are needed, and send all requests that are due."""
        machine = self.machine
        if (round := machine.round_to_deal()) is not None:
            self._process.disk.dealt_round = round
            machine.start_round(round, draw_secrets(machine.group, self._process.rng.randrange))
        for member in range(len(machine.group.members)):
            if member not in self._busy:
                self._send(member, FIRST_PAUSE)

    def _send(self, member: int, pause: float) -> None:
        network, process, request = self._network, self._process, self.machine.next_request(member)
        self._busy.discard(member)
        if request is None:
            return
        self._busy.add(member)
        peer = self.machine.group.members[member]
        latency = network.links.latency(process.name, peer) if peer != process.name else 0.0

        def arrive() -> None:
            is_answering = network.is_answering(process.name, peer)
            other = self._everybody[peer] if is_answering else None
            response = None if other is None else other._answer(self.machine.number, request)
            network.later(process, latency, lambda: self._receive(member, request, response, pause))

        network.at(network.now + latency, arrive)

    def _answer(self, member: int, request: SumRequest) -> SumResponse:
        response = self.machine.answer(member, request)
        self._work()
        return response

    def _receive(
        self, member: int, request: SumRequest, response: SumResponse | None, pause: float
    ) -> None:
        if response is not None:
            self.machine.receive(member, request, response)
        if self.machine.next_request(member) == request:
            longer = min(MAX_PAUSE, 2 * pause)
            self._network.later(self._process, pause, lambda: self._send(member, longer))
        else:
            self._busy.discard(member)
        self._work()

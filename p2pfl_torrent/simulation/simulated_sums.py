"""Secure sums of a simulated peer: its requests travel on virtual time, and are lost in faults."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeVar

from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.reduce.masked_jobs import average_masked_chunks
from p2pfl_torrent.core.rounds import exchange_events as ev
from p2pfl_torrent.core.secure_sums.fixed_point import FixedPoint
from p2pfl_torrent.core.secure_sums.secure_rounds import SecureRounds
from p2pfl_torrent.core.secure_sums.sum_group import SumGroup
from p2pfl_torrent.core.secure_sums.sum_machine import FIRST_PAUSE, MAX_PAUSE, SumMachine
from p2pfl_torrent.core.secure_sums.sum_member import draw_secrets
from p2pfl_torrent.core.secure_sums.sum_messages import SumRequest, SumResponse
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.simulation.simulated_jobs import sign_averages
from p2pfl_torrent.simulation.simulated_network import sign_as, verify
from p2pfl_torrent.simulation.simulated_updates import sign_update

if TYPE_CHECKING:
    from p2pfl_torrent.simulation.simulated_process import SimulatedProcess

POLL_INTERVAL = 0.05  # seconds between two checks of what a peer waits for

_T = TypeVar("_T")


class SimulatedSums:
    """Does for a simulated peer what ``SumDriver`` does for a real one; a ``SumRuntime``.

    Args:
        members: the allowlist, sorted.
        sleep: waits on the peer's clock.
    """

    def __init__(
        self,
        process: SimulatedProcess,
        members: tuple[PeerId, ...],
        sleep: Callable[[float], Awaitable[None]],
    ) -> None:
        network, sign = process.network, sign_as(process.name)
        terms, layout = network.genesis.terms, network.layout
        assert terms.secure_sums is not None
        self._process = process
        self._network = network
        self._sleep = sleep
        self._busy: set[int] = set()  # members with a request under way, or in a pause
        self._fixed_point = FixedPoint(layout, len(members), terms.secure_sums.range)
        self.machine = SumMachine(
            SumGroup(
                network.genesis.swarm_id, members, terms.secure_sums.needed, len(layout.chunks)
            ),
            process.name,
            lambda message: 2 * sign(message),  # a file has room for a signature of Ed25519
            lambda peer, message, signature: verify(peer, message, signature[:32]),
            live=lambda: process.members,
            last_dealt=0,  # set when the program starts, and has its disk
        )
        self.rounds = SecureRounds(self, self._fixed_point, terms.rounds.exchange_timeout)

    # --- steps of a round --------------------------------------------------------------------

    async def make_update(self, arrays: Arrays, start: Arrays, weight: int) -> Manifest | None:
        """Mask and sign this peer's update; None if it must sit the round out."""
        process, network = self._process, self._network
        masked = await self.rounds.mask(arrays, start, weight)
        if masked is None:
            return None
        files, chunks = [b"".join(parts) for parts in masked], range(len(masked))
        base_hash = process.peer.life.base_hash
        manifest = sign_update(
            network, process, process.round, files, base_hash=base_hash, num_samples=1, ranks=chunks
        )
        network.checker.update_masked(manifest, self._fixed_point, arrays, start, weight)
        return manifest

    async def do_job(self, job: ev.AverageChunks) -> None:
        """Open or copy the averages of a job, and pass them to the exchange machine."""
        process, network = self._process, self._network
        if job.round != process.machine.round or process.start is None:
            return
        result = await average_masked_chunks(
            job, network.layout, self.rounds, process.read, process.start
        )
        network.checker.sums_opened(process, job.round, result.averages)
        if job.round == process.machine.round:
            sign = sign_as(process.name)
            process.peer.feed(sign_averages(job, result.averages, process, network.genesis, sign))

    # --- the runtime -------------------------------------------------------------------------

    async def wait_until(self, condition: Callable[[], bool], seconds: float) -> None:
        """See ``SumRuntime.wait_until``."""
        until = self._process.now + seconds
        self._work()
        while not condition() and self._process.now < until:
            await self._sleep(POLL_INTERVAL)
            self._work()

    async def compute(self, function: Callable[[], _T]) -> _T:
        """See ``SumRuntime.compute``."""
        return function()

    def _work(self) -> None:
        """Draw secrets if they are needed, and send all requests that are due."""
        machine = self.machine
        if (round := machine.round_to_deal()) is not None:
            self._process.peer.disk.dealt_round = round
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
        latency = network.links.latency(process.name, peer) * (peer != process.name)

        def arrive() -> None:
            is_answering = network.is_answering(process.name, peer)
            other = network.process(peer).peer.sums if is_answering else None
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

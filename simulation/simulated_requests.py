"""Requests between simulated members: they travel on virtual time, and are lost in faults."""

from p2pfl_torrent.core.membership.requests import Answer, OnResponse
from p2pfl_torrent.core.peers import PeerId
from simulation.coroutines import Wake, run_now, suspend
from simulation.faulty_network import DIAL_TIMEOUT, FaultyNetwork
from simulation.simulated_process import SimulatedProcess


class SimulatedRequests:
    """Implements ``core.membership.requests.Requests`` for one protocol in one process.

    Args:
        everybody: the latest such object of each peer, to which this one is added.

    Attributes:
        answer: must be set before the network runs on. It must not wait.
    """

    answer: Answer

    def __init__(
        self,
        process: SimulatedProcess,
        network: FaultyNetwork,
        everybody: dict[PeerId, SimulatedRequests],
    ) -> None:
        self._process, self._network, self._everybody = process, network, everybody
        everybody[process.name] = self
        self._waiting: list[Wake] = []

    def now(self) -> float:
        """See ``Requests.now``."""
        return self._process.now

    def send(self, member: PeerId, request: bytes, seconds: float, then: OnResponse) -> None:
        """See ``Requests.send``. The response is lost if its sender fails before it arrives."""
        network, process = self._network, self._process
        latency = network.links.latency(process.name, member)

        def receive(response: bytes | None) -> None:
            then(response if network.is_answering(process.name, member) else None)
            self._notify()

        def arrive() -> None:
            response = None
            is_silent = network.is_silent(process.name, member)
            delay = min(seconds, DIAL_TIMEOUT) if is_silent else latency
            if network.is_answering(process.name, member):
                response = self._everybody[member]._answer(process.name, request)
            network.later(process, delay, lambda: receive(response))

        network.at(network.now + latency, arrive)

    def _answer(self, member: PeerId, request: bytes) -> bytes:
        async def answer() -> bytes:
            return await self.answer(member, request)

        self._network.later(self._process, 0.0, self._notify)
        return run_now(answer())

    async def wait(self, seconds: float) -> None:
        """See ``Requests.wait``."""

        def register(wake: Wake) -> None:
            def time_out() -> None:
                if wake_once in self._waiting:
                    self._waiting.remove(wake_once)
                    wake(None)

            def wake_once(value: None) -> None:
                wake(value)

            self._waiting.append(wake_once)
            self._network.later(self._process, max(seconds, 1e-6), time_out)

        await suspend(register)

    def _notify(self) -> None:
        waiting, self._waiting = self._waiting, []
        for wake in waiting:
            wake(None)

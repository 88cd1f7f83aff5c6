"""Runs a ``SumMachine`` with trio: it draws secrets, sends requests, and waits for results."""

import secrets
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.lifecycle.backoff import doubling_pauses
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.secure_sums.sum_machine import FIRST_PAUSE, MAX_PAUSE, SumMachine
from p2pfl_torrent.core.secure_sums.sum_member import draw_secrets
from p2pfl_torrent.core.secure_sums.sum_messages import DealRequest, SumRequest, SumResponse
from p2pfl_torrent.drivers.interfaces import EdgeClosedError

ROSTER_INTERVAL = 0.1  # seconds between two looks at the live members, while something waits


class SumDriver:
    """Connects a peer's ``SumMachine`` to the network and the disk; a ``SumRuntime``.

    Args:
        ask: sends a request to a member. It raises EdgeClosedError or RemoteProtocolError.
        save_round: writes a round durably to the disk.
        on_violation: called when a member has broken the protocol.
        calculate: calls a function, and makes the calling thread round as all members do.
    """

    def __init__(
        self,
        machine: SumMachine,
        ask: Callable[[PeerId, SumRequest], Awaitable[SumResponse]],
        save_round: Callable[[int], Awaitable[None]],
        on_violation: Callable[[RemoteProtocolError], object],
        calculate: Callable[[Callable[[], Any]], Any],
    ) -> None:
        self.machine = machine
        self._ask = ask
        self._save_round = save_round
        self._on_violation = on_violation
        self._calculate = calculate
        self._changed = trio.Event()
        self._pauses: dict[int, trio.CancelScope] = {}  # before a request is repeated, by member

    async def run(self) -> None:
        """Do what the machine requires, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._deal)
            for member in range(len(self.machine.group.members)):
                nursery.start_soon(self._send_requests, member)

    def answer(self, member: int, request: SumRequest) -> SumResponse:
        """Answer a member's request."""
        if isinstance(request, DealRequest) and member in self._pauses:
            self._pauses[member].cancel()  # it has secrets now, so it can answer as well
        response = self.machine.answer(member, request)
        self._notify()
        return response

    async def wait_until(self, condition: Callable[[], bool], seconds: float) -> None:
        """Let the machine work until a condition holds, or for this long at most."""
        self._notify()
        with trio.move_on_after(seconds):
            while not condition():
                with trio.move_on_after(ROSTER_INTERVAL) as interval:
                    await self._changed.wait()
                if interval.cancelled_caught:
                    self._notify()

    async def compute[T](self, function: Callable[[], T]) -> T:
        """Run a function in a worker thread."""
        result: T = await trio.to_thread.run_sync(self._calculate, function)
        return result

    def _notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    async def _deal(self) -> None:
        machine = self.machine
        while True:
            round = machine.round_to_deal()
            if round is None:
                await self._changed.wait()
                continue
            await self._save_round(round)
            drawn = await trio.to_thread.run_sync(draw_secrets, machine.group, secrets.randbelow)
            machine.start_round(round, drawn)
            self._notify()

    async def _send_requests(self, member: int) -> None:
        pauses = doubling_pauses(FIRST_PAUSE, MAX_PAUSE)
        while True:
            request = self.machine.next_request(member)
            if request is None:
                await self._changed.wait()
                continue
            self._pauses[member] = trio.CancelScope()
            await self._send(member, request)
            if self.machine.next_request(member) != request:
                pauses = doubling_pauses(FIRST_PAUSE, MAX_PAUSE)
                continue
            with self._pauses[member]:
                await trio.sleep(next(pauses))

    async def _send(self, member: int, request: SumRequest) -> None:
        machine, peer = self.machine, self.machine.group.members[member]
        try:
            if member == machine.number:
                await trio.lowlevel.checkpoint()
                response = machine.answer(member, request)
            else:
                response = await self._ask(peer, request)
            machine.receive(member, request, response)
        except EdgeClosedError:
            return  # repeated as long as the member counts as live
        except RemoteProtocolError as error:
            self._on_violation(error.with_peer(peer))
        self._notify()

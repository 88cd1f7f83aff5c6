"""The two steps that secure sums add to a round: masking an update, and averaging masked chunks.

Real and simulated peers run this code. They differ in their ``SumRuntime``.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.secure_sums.fixed_point import TRAILING_WORDS, FixedPoint, Rounding
from p2pfl_torrent.core.secure_sums.masked_files import File, Masker, OpenedList, read_statement
from p2pfl_torrent.core.secure_sums.sum_machine import RoundSums, SumMachine

DEAL_SHARE = 0.25  # of the exchange time-out: how long an owner waits for a live member's deal
READY_SHARE = 0.1  # how long it then waits until the others hold each other's deals
OPEN_SHARE = 0.1  # how long a lead waits for signatures and shares
NEEDED_SECONDS = 60.0
"""How long a peer waits at least for a silent member without which there is no sum.

Giving up cannot be undone, and costs the round's training. So this outlasts the time in which a
member that is cut off is declared dead, after which the round's own wait for it applies.
"""

MaskedFiles = list[list[File]]
"""The parts of each chunk's file."""


class SumRuntime(Protocol):
    """Sends the requests of a ``SumMachine``, and draws its secrets."""

    machine: SumMachine

    async def wait_until(self, condition: Callable[[], bool], seconds: float) -> None:
        """Let the machine work until a condition holds, or for this long at most."""
        ...

    async def compute[T](self, function: Callable[[], T]) -> T:
        """Run a function that takes long, without blocking the machine."""
        ...


@dataclass(frozen=True, slots=True)
class OpenedAverage:
    """The average of a chunk.

    Attributes:
        slices: its values, in the order of the layout.
        owners: whose updates it contains.
        weight: of these updates together.
    """

    slices: list[Array]
    owners: frozenset[PeerId]
    weight: int


class SecureRounds:
    """Masks a peer's updates, and averages the masked chunks that it leads.

    Args:
        timeout: seconds of an exchange.

    Attributes:
        rounding: by round, what encoding has done to this peer's update. The reader removes it.
        wait_for_absent: waits while the round waits for a member that is away, and returns whether
            it has had to.
    """

    def __init__(self, runtime: SumRuntime, fixed_point: FixedPoint, timeout: float) -> None:
        self.runtime = runtime
        self.machine = runtime.machine
        self.rounding: dict[int, Rounding] = {}
        self.fixed_point = fixed_point
        self.wait_for_absent: Callable[[], Awaitable[bool]] | None = None
        self._timeout = timeout

    async def mask(self, arrays: Arrays, start: Arrays | None, weight: int) -> MaskedFiles | None:
        """Wait for partners, and mask the change from ``start`` to ``arrays``.

        Without ``start``, ``arrays`` are the changes.

        Returns:
            None if this peer must sit the round out: it has too few partners, it has restarted
            since it drew secrets for the round, or it has used them before.
        """
        sums = await self._find_partners()
        if sums is None or not sums.can_mask():
            return None
        make_masker = sums.start_masking()
        return await self.runtime.compute(lambda: self._mask(make_masker(), arrays, start, weight))

    async def _find_partners(self) -> RoundSums | None:
        machine = self.machine
        machine.finish_training()
        await self._wait_until(machine.is_paired, DEAL_SHARE * self._timeout)
        if (sums := machine.current) is not None:
            sums.pairing.stop_waiting()
            await self._wait_until(lambda: not sums.awaits_needed_partner(), NEEDED_SECONDS)
            await self._wait_until(machine.is_paired, READY_SHARE * self._timeout)
        return machine.current

    async def _wait_until(self, condition: Callable[[], bool], seconds: float) -> None:
        """Wait for a condition on the live members, and again after an absent one has returned."""
        await self.runtime.wait_until(condition, seconds)
        while self.wait_for_absent is not None and await self.wait_for_absent():
            await self.runtime.wait_until(condition, seconds)

    def _mask(
        self, masker: Masker, arrays: Arrays, start: Arrays | None, weight: int
    ) -> MaskedFiles | None:
        if len(masker.partners) + 1 < self.machine.group.needed:
            return None
        rounding = self.rounding[masker.round] = Rounding(weight)
        return [
            masker.mask(chunk, self.fixed_point.encode(chunk, arrays, start, weight, rounding))
            for chunk in range(self.machine.group.num_chunks)
        ]

    async def average(
        self, round: int, files: Mapping[int, Mapping[PeerId, File]], start: Arrays
    ) -> dict[int, OpenedAverage]:
        """Open the sums of some chunks, and return the averages of those for which that succeeds.

        Args:
            files: by chunk and owner, those that have arrived.
        """
        sums, members = self.machine.sums_of(round), self.machine.group.members
        if sums is None:
            return {}
        by_number = {
            chunk: {members.index(owner): file for owner, file in found.items() if owner in members}
            for chunk, found in files.items()
        }
        for chunk, found in by_number.items():
            self._propose(sums, chunk, found)
        await self._wait_until(
            lambda: self.machine.current is not sums or sums.is_opened(files),
            max(OPEN_SHARE * self._timeout, NEEDED_SECONDS),
        )
        averages = {}
        for chunk, found in by_number.items():
            opened = sums.opening.opened(chunk)
            if opened is not None and opened.partners.keys() <= found.keys():
                unmask = partial(self._unmask, round, chunk, opened, found, start)
                if (average := await self.runtime.compute(unmask)) is not None:
                    averages[chunk] = average
        return averages

    def _propose(self, sums: RoundSums, chunk: int, files: Mapping[int, File]) -> None:
        num_words = self.fixed_point.count_words(chunk)
        statements = (read_statement(owner, file, num_words) for owner, file in files.items())
        sums.opening.propose(chunk, filter(None, statements))

    def _unmask(
        self, round: int, chunk: int, opened: OpenedList, files: Mapping[int, File], start: Arrays
    ) -> OpenedAverage | None:
        total = opened.unmasked_sum(files)
        slices = self.fixed_point.decode(chunk, total, start, len(opened.partners), round)
        owners = frozenset(self.machine.group.members[owner] for owner in opened.partners)
        return (
            None if slices is None else OpenedAverage(slices, owners, int(total[-TRAILING_WORDS]))
        )

"""Members with real keys that run secure sums without a network, and record all they send."""

import hashlib
import math
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from itertools import count, product
from typing import Any

import numpy as np

from p2pfl_torrent.core.model.chunking import cut_model
from p2pfl_torrent.core.model.tensors import Array, ModelSpec, TensorSpec
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.secure_sums.fixed_point import FixedPoint
from p2pfl_torrent.core.secure_sums.masked_files import read_statement
from p2pfl_torrent.core.secure_sums.secure_rounds import OpenedAverage, SecureRounds
from p2pfl_torrent.core.secure_sums.sum_group import SumGroup, default_needed, to_bits
from p2pfl_torrent.core.secure_sums.sum_machine import RoundSums, SumMachine
from p2pfl_torrent.core.secure_sums.sum_member import draw_secrets
from p2pfl_torrent.core.secure_sums.sum_messages import (
    MaskStatement,
    OpenRequest,
    OwnerList,
    Proof,
    Shares,
    Signatures,
    SignRequest,
    SumRequest,
    SumResponse,
    decode_sum_request,
    decode_sum_response,
    encode_sum_message,
)
from p2pfl_torrent.overlay.identity import Identity, verify

VALUES = 4  # of a chunk
RANGE = 1000.0


def hashed(*names: object) -> bytes:
    """The source of all keys and secrets here."""
    return hashlib.sha256(" ".join(map(str, names)).encode()).digest()


def finish[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("the coroutine waits")


class Runtime:
    """A ``SumRuntime`` whose waiting lets all members of the world work."""

    def __init__(self, world: SumWorld, machine: SumMachine) -> None:
        self.machine = machine
        self._world = world

    async def wait_until(self, condition: Callable[[], bool], seconds: float) -> None:
        self._world.run()
        self._world.timeouts += self._world.lives(self.machine.number) and not condition()

    async def compute[T](self, function: Callable[[], T]) -> T:
        return function()


class SumWorld:
    """All members of a group in round 7.

    Attributes:
        steps_left: how many more messages a member sends or receives before it dies.
        notices_deaths: whether dead members leave the roster at once, or never.
        forge: replaces the responses of a member.
        transcript: (sender, receiver, bytes) of every message.
        files: by owner and chunk.
        timeouts: how often a live member waited in vain.
    """

    def __init__(self, size: int, absent: int | None = None, chunks: int = 1) -> None:
        self.size = size
        self.needed = default_needed(size) if absent is None else size - absent
        self.keys = [Identity.ephemeral(hashed("sign", member)) for member in range(size)]
        self.peers = tuple(PeerId(key.peer_id) for key in self.keys)
        self.group = SumGroup(hashed("swarm"), self.peers, self.needed, chunks)
        spec = ModelSpec((TensorSpec("w", "F64", (chunks * VALUES,)),))
        layout = cut_model(spec, num_chunks=chunks, block_size=1024)
        self.fixed_point = FixedPoint(layout, size, RANGE)
        self.start = {"w": np.arange(chunks * VALUES, dtype=float)}
        rng = np.random.default_rng(0)
        self.trained = [self.start["w"] + rng.normal(size=chunks * VALUES) for _ in range(size)]
        self.weights = [10 + member for member in range(size)]
        self.steps_left = dict.fromkeys(range(size), math.inf)
        self.notices_deaths = True
        self.forge: dict[int, Callable[[SumResponse], SumResponse]] = {}
        self.transcript: list[tuple[int, int, bytes]] = []
        self.files: dict[int, list[bytes]] = {}
        self.timeouts = 0
        self.disks = [0] * size
        self._draws = [count() for _ in range(size)]
        self.members = [self._create(member) for member in range(size)]
        self.round = 0
        self.begin(7)

    def _create(self, member: int) -> SecureRounds:
        key, disk = self.keys[member], self.disks[member]
        machine = SumMachine(self.group, self.peers[member], key.sign, verify, self._live, disk)
        return SecureRounds(Runtime(self, machine), self.fixed_point, timeout=10.0)

    def _live(self) -> list[PeerId]:
        return [self.peers[m] for m in range(self.size) if self.lives(m) or not self.notices_deaths]

    def lives(self, member: int) -> bool:
        return self.steps_left[member] > 0

    def sums(self, member: int) -> RoundSums:
        current = self.members[member].machine.current
        assert current is not None
        return current

    def begin(self, round: int) -> None:
        self.round, self.files = round, {}
        for member in self.members:
            member.machine.begin_round(round, hashed("base"))

    def restart(self, member: int) -> None:
        """Start a new process of a member, which has only its disk."""
        self.members[member] = self._create(member)
        self.members[member].machine.begin_round(self.round, hashed("base"))

    # --- messages ----------------------------------------------------------------------------

    def run(self) -> None:
        """Send requests until none has an effect."""
        pairs = list(product(range(self.size), repeat=2))
        is_active = True
        while is_active:
            live = self._live()
            is_active = sum(self._step(*pair) for pair in pairs) > 0 or self._live() != live
            is_active = is_active or any(map(self._deal, range(self.size)))

    def _deal(self, member: int) -> bool:
        machine = self.members[member].machine
        round = machine.round_to_deal()
        if round is None or not self.lives(member):
            return False
        self.disks[member] = round
        machine.start_round(round, draw_secrets(self.group, partial(self._below, member)))
        return True

    def _below(self, member: int, bound: int) -> int:
        return int.from_bytes(hashed("draw", member, next(self._draws[member])), "big") % bound

    def _step(self, sender: int, receiver: int) -> bool:
        machine = self.members[sender].machine
        request = machine.next_request(receiver)
        if request is None or (response := self.ask(sender, receiver, request)) is None:
            return False
        machine.receive(receiver, request, response)
        return machine.next_request(receiver) != request

    def ask(self, sender: int, receiver: int, request: SumRequest) -> SumResponse | None:
        """Send a request, and return the response unless one of the two dies first."""
        if (data := self._carry(sender, receiver, request)) is None:
            return None
        response = self.members[receiver].machine.answer(sender, decode_sum_request(data))
        data = self._carry(receiver, sender, self.forge.get(receiver, lambda x: x)(response))
        return None if data is None else decode_sum_response(data)

    def _carry(self, sender: int, receiver: int, message: SumRequest | SumResponse) -> bytes | None:
        if not self.lives(sender) or not self.lives(receiver):
            return None
        self.steps_left[sender] -= 1
        self.steps_left[receiver] -= 1
        self.transcript.append((sender, receiver, encode_sum_message(message)))
        return self.transcript[-1][2]

    # --- a round -----------------------------------------------------------------------------

    def mask(self, members: Iterable[int] | None = None) -> None:
        """Let members mask their updates. The files of one that dies meanwhile are lost."""
        for member in range(self.size) if members is None else members:
            arrays = {"w": self.trained[member]}
            files = finish(self.members[member].mask(arrays, self.start, self.weights[member]))
            if files is not None and self.lives(member):
                self.files[member] = [b"".join(parts) for parts in files]

    def average(
        self, lead: int = 0, owners: Iterable[int] | None = None, chunk: int = 0
    ) -> OpenedAverage | None:
        """Let a lead average a chunk, of which the files of these owners have arrived."""
        arrived = self.files if owners is None else owners
        files = {self.peers[owner]: self.files[owner][chunk] for owner in arrived}
        return finish(self.members[lead].average(self.round, {chunk: files}, self.start)).get(chunk)

    def plain_average(self, owners: Iterable[int]) -> Array:
        """The result that chunk 0 must have bit for bit: the same arithmetic without masks."""
        words = [self.words(owner) for owner in owners]
        total = np.sum(words, axis=0, dtype=np.uint32)
        slices = self.fixed_point.decode(0, total, self.start, len(words))
        assert slices is not None
        return slices[0]

    def words(self, owner: int) -> np.ndarray[Any, np.dtype[np.uint32]]:
        """An owner's unmasked words of chunk 0."""
        arrays = {"w": self.trained[owner]}
        return self.fixed_point.encode(0, arrays, self.start, self.weights[owner])

    def assert_exact(self, average: OpenedAverage | None, owners: Iterable[int]) -> None:
        assert average is not None
        assert self.group.numbers(average.owners) == set(owners)
        assert np.array_equal(average.slices[0], self.plain_average(owners))

    # --- what a dishonest lead can do --------------------------------------------------------

    def statements(self) -> tuple[MaskStatement, ...]:
        words = self.fixed_point.count_words(0)
        found = (read_statement(owner, files[0], words) for owner, files in self.files.items())
        return tuple(filter(None, found))

    def signature(
        self,
        member: int,
        owners: Iterable[int],
        statements: tuple[MaskStatement, ...] | None = None,
        chunk: int = 0,
    ) -> bytes:
        """Request a member's signature of a list; empty if it refuses."""
        lists = (OwnerList(chunk, to_bits(owners)),)
        shown = self.statements() if statements is None else statements
        response = self.ask(0, member, SignRequest(self.round, shown, lists))
        return response.signatures[0] if isinstance(response, Signatures) else b""

    def shares(self, member: int, signatures: Iterable[tuple[int, bytes]]) -> dict[int, int]:
        """Request a member's shares for chunk 0, by dealer; none if it refuses."""
        response = self.ask(0, member, OpenRequest(self.round, (Proof(0, tuple(signatures)),)))
        shares = response.shares[0] if isinstance(response, Shares) else ()
        return {dealer: int.from_bytes(share, "big") for dealer, share in shares}

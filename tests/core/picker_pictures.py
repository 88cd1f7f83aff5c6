"""A picker and its holders as text: ``picker("2213", importance="1111").take("p0", 1)``."""

import random
from dataclasses import dataclass, field

from p2pfl_torrent.core.model.chunking import ChunkLayout, Layout
from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import HASH_BYTES, Manifest, make_manifest
from p2pfl_torrent.core.transfer.messages import REJECT_CANCELLED
from p2pfl_torrent.core.transfer.picker import BlockRequest, Picker, PickerPolicy, VerifiedPiece
from tests.core.picker_invariants import check_picker

BLOCK = 16 << 10


def num_holders(picker: Picker, update: UpdateId) -> list[int]:
    """For each chunk, how many holders announced it; empty for an unknown update."""
    known = picker._missing.updates.get(update)
    return list(known.holders) if known is not None else []


def holder_rate(picker: Picker, name: str) -> float:
    """Measured rate of a holder in bytes per second; 0 until the first measurement."""
    holder = picker._holders.get(PeerId(name))
    return holder.pipeline.rate or 0.0 if holder is not None else 0.0


def layout_of(chunks: int) -> Layout:
    return Layout(ModelSpec(()), tuple(ChunkLayout(k, (), 1) for k in range(chunks)), BLOCK)


def manifest_of(
    owner: str, blocks: list[int], ranks: list[int], round: int = 1, short: int = 10
) -> Manifest:
    """A manifest with this many blocks in each chunk. Each last block is ``short`` bytes short."""
    return make_manifest(
        layout=layout_of(len(blocks)),
        swarm=bytes(HASH_BYTES),
        round=round,
        owner=PeerId(owner),
        base_hash=bytes(HASH_BYTES),
        num_samples=1,
        sizes=[BLOCK * count - short for count in blocks],
        ranks=ranks,
        blocks=[bytes(HASH_BYTES * count) for count in blocks],
        sign=lambda _: b"",
    )


@dataclass
class Scene:
    """A picker, a clock, and holders that answer when the test says so.

    Attributes:
        waiting: for each holder, the requests that it has not answered.
        cancelled: requests that were cancelled; holders answer them too.
    """

    picker: Picker
    manifests: list[Manifest]
    now: float = 0.0
    waiting: dict[str, list[BlockRequest]] = field(default_factory=dict)
    cancelled: list[BlockRequest] = field(default_factory=list)

    def update(self, owner: int = 0) -> UpdateId:
        return self.manifests[owner].update

    def holder(self, name: str, has: str, owner: int = 0, rate: float | None = None) -> Scene:
        """Add a holder of the chunks marked ``*``, or more chunks of one.

        Args:
            rate: in bytes per second, as if it had been measured.
        """
        if name not in self.waiting:
            self.picker.add_holder(PeerId(name))
            self.waiting[name] = []
            if rate is not None:
                self._set_rate(name, rate)
        chunks = [chunk for chunk, mark in enumerate(has) if mark == "*"]
        self.picker.holder_has(PeerId(name), self.update(owner), chunks)
        check_picker(self.picker)
        return self

    def _set_rate(self, name: str, rate: float) -> None:
        """Let a holder answer at this rate (in bytes per second) with an update of its own."""
        probe = manifest_of(f"probe of {name}", [8] * 80, list(range(80)))
        self.picker.add_update(probe)
        self.picker.holder_has(PeerId(name), probe.update, range(80))
        began = self.now
        while self.now < began + 0.05:
            self.ask(name)
            request = self.waiting[name][0]
            self.answer(request, request.size / rate)
        assert 0.9 * rate < holder_rate(self.picker, name) < 1.1 * rate
        for request in self.picker.remove_update(probe.update):
            self.reject(request)

    def ask(self, name: str) -> list[BlockRequest]:
        """Send the picker's next requests to a holder."""
        requests = self.picker.next_requests(PeerId(name), self.now)
        self.waiting[name].extend(requests)
        check_picker(self.picker)
        return requests

    def take(self, name: str, count: int, owner: int = 0) -> str:
        """The chunks requested from a holder one after another, each answered at once."""
        taken = ""
        for _ in range(count):
            requests = self.ask(name)
            if not requests:
                break
            for request in requests:
                self.answer(request)
            taken += "".join(str(r.chunk) for r in requests if r.update == self.update(owner))
        return taken

    def answer(self, request: BlockRequest, seconds: float = 0.02) -> VerifiedPiece | None:
        """Let a holder answer a request with a piece."""
        self.now += seconds
        self.waiting[request.peer].remove(request)
        needed = self.picker.match_piece(request.peer, request.number, request.size, self.now)
        result = self.picker.finish_piece(needed, True, self.now) if needed is not None else None
        self.cancelled.extend(result.cancels if result is not None else ())
        check_picker(self.picker)
        return result

    def reject(self, request: BlockRequest, reason: int = REJECT_CANCELLED) -> None:
        self.waiting[request.peer].remove(request)
        self.picker.handle_reject(request.peer, request.number, self.now, reason)
        check_picker(self.picker)

    def expire(self, seconds: float) -> list[BlockRequest]:
        self.now += seconds
        expired = self.picker.expire(self.now)
        self.cancelled.extend(expired)
        check_picker(self.picker)
        return expired

    def states(self, owner: int = 0) -> str:
        return self.picker.chunk_states(self.update(owner))


def picker(
    availability: str,
    *,
    importance: str = "",
    blocks: str = "",
    ages: str = "",
    here: str = "",
    owners: int = 1,
    pressure: float = 0.0,
    seed: int = 0,
    rates: tuple[float, ...] = (),
    **policy: float | str,
) -> Scene:
    """A picker for chunks with this many holders each.

    p0 has all of them, p1 those with at least two holders, and so on.

    Args:
        importance: one digit per chunk, from which the ranks follow.
        blocks: number of blocks per chunk; by default one each.
        ages: for each chunk, the rounds since it was last merged.
        here: "#" for each chunk that is here.
        rates: measured rates of p0, p1 and so on, in bytes per second.
    """
    chunks = len(availability)
    made = Picker(
        layout=layout_of(chunks),
        policy=PickerPolicy(**{"random_first": 0, **policy}),  # type: ignore[arg-type]
        rng=random.Random(seed),
    )
    weight = importance or "1" * chunks
    order = sorted(range(chunks), key=lambda chunk: weight[chunk])
    ranks = [order.index(chunk) for chunk in range(chunks)]
    sizes = [int(count) for count in blocks or "1" * chunks]
    scene = Scene(made, [manifest_of(f"owner{index}", sizes, ranks) for index in range(owners)])
    for index, rate in enumerate(rates):
        scene.holder(f"p{index}", "", rate=rate)
    complete = Bitfield(chunks)
    for chunk, mark in enumerate(here):
        if mark == "#":
            complete.add(chunk)
    for index, manifest in enumerate(scene.manifests):
        made.add_update(
            manifest,
            complete=Bitfield.from_bytes(complete.to_bytes(), chunks),
            ages=[int(age) for age in ages] if ages else None,
        )
        for holder in range(max(map(int, availability))):
            has = "".join("*" if int(count) > holder else " " for count in availability)
            scene.holder(f"p{holder}", has, index)
    made.set_deadline_pressure(pressure)
    return scene

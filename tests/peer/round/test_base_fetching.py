"""In which order missing base models are fetched, and how much time each may take."""

from __future__ import annotations

from collections.abc import Iterator, Set
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import numpy as np
import trio
import trio.testing

from p2pfl_torrent.core.model.chunking import cut_model
from p2pfl_torrent.core.model.compression import Compression
from p2pfl_torrent.core.model.tensors import Array, ModelSpec, TensorSpec
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.manifest import Manifest, make_manifest
from p2pfl_torrent.peer.member.peer_storage import MAX_FETCHED, BaseModels
from p2pfl_torrent.peer.weights.state_fetcher import StateFetcher
from p2pfl_torrent.store import Checkpoints, Store
from simulation.simulated_network import sign_as
from tests.core.small_registries import WORLD, update

SPEC = ModelSpec((TensorSpec("w", "F32", (4, 2)),))
LAYOUT = replace(cut_model(SPEC, num_chunks=1, block_size=64), compression=Compression("topk"))
BASE_TIMEOUT = 8.0


class Owners(StateFetcher):
    """Owners of which some send the requested base, while the others never answer."""

    def __init__(self, responsive: Set[str]) -> None:
        self._responsive = responsive

    async def fetch_from_all(self, members, base_hash, deadline, **options) -> dict[str, Array]:
        if self._responsive.isdisjoint(members()):
            await trio.sleep_forever()
        return {"base": np.frombuffer(base_hash, np.uint8)}


def named(owner: str, base: str) -> Manifest:
    """The manifest of an update that names its own base model."""
    entries = update(1).entries
    return make_manifest(
        layout=WORLD.layout,
        swarm=WORLD.genesis.swarm_id,
        round=1,
        owner=PeerId(owner),
        base_hash=base.encode().ljust(32, b"."),
        num_samples=10,
        sizes=[entry.size for entry in entries],
        ranks=range(len(entries)),
        blocks=[entry.blocks for entry in entries],
        sign=sign_as(owner),
    )


@contextmanager
def bases_at(tmp_path: Path, owners: Owners) -> Iterator[BaseModels]:
    """The `BaseModels` of a peer that has none of the bases."""

    def decode(data: bytes) -> Manifest:
        raise AssertionError(data)

    swarm_id = WORLD.genesis.swarm_id
    with Store(
        tmp_path, LAYOUT, swarm=swarm_id, keep_rounds=1, fill_max_age=1, decode=decode
    ) as store:
        yield BaseModels(store, Checkpoints(tmp_path, SPEC), owners, bytes(32), BASE_TIMEOUT)


async def one_round(bases: BaseModels, manifests: list[Manifest]) -> list[bool]:
    """Fetch the bases in one call, and return for each whether it arrived in time."""
    began = trio.current_time()
    found = await bases.fetch_missing(manifests, await bases.load(manifests))
    assert trio.current_time() - began <= BASE_TIMEOUT
    return [found[manifest.update] is not None for manifest in manifests]


async def fetched(tmp_path: Path, manifests: list[Manifest], responsive: Set[str]) -> list[bool]:
    """Fetch the bases from owners of which only ``responsive`` answer; return which arrived."""
    with bases_at(tmp_path, Owners(responsive)) as bases:
        return await one_round(bases, manifests)


async def test_the_next_base_gets_the_slot_of_one_that_does_not_arrive(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    manifests = [named("a", "1"), named("b", "2"), named("c", "3"), named("d", "4")]
    assert await fetched(tmp_path, manifests, {"c", "d"}) == [False, False, True, True]


async def test_owners_that_did_not_answer_are_asked_after_new_ones(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    manifests = [named(owner, owner) for owner in "abcde"]
    with bases_at(tmp_path, Owners({"e"})) as bases:
        assert not any(await one_round(bases, manifests))  # four of them used the slots
        assert await one_round(bases, manifests) == [False] * 4 + [True]


async def test_two_owners_of_useless_bases_cannot_use_all_slots(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    responsive = Owners(set("abcde"))
    arrived = []
    with bases_at(tmp_path, responsive) as bases:
        for round in range(6):
            # Hashes of their choice, new ones each time, which all sort before the honest ones.
            pair = [named(owner, f"{round}{owner}") for owner in "ab"]
            got = await one_round(bases, [*pair, named("c", "c"), named("d", "d")])
            assert sum(got) == MAX_FETCHED  # each is a model in memory
            arrived.append(got)
    assert [sum(column) for column in zip(*arrived, strict=True)] == [3, 3, 3, 3]


async def test_bases_of_many_updates_come_first_and_others_take_turns(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    many, others = [named(owner, "m") for owner in "abc"], [named("d", "1"), named("e", "2")]
    arrived = []
    with bases_at(tmp_path, Owners(set("abcde"))) as bases:
        for _ in range(4):
            arrived.append(await one_round(bases, [*others, *many]))
    assert all(all(got[2:]) for got in arrived)
    assert [got[:2] for got in arrived] == [[True, False], [False, True]] * 2


async def test_a_silent_owner_does_not_block_other_bases(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    stalls, gives = sorted(
        (update(1, "a"), update(2, "b")), key=lambda manifest: manifest.header.base_hash
    )
    assert await fetched(tmp_path, [stalls, gives], {gives.owner}) == [False, True]
    assert trio.current_time() <= BASE_TIMEOUT

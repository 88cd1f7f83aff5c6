"""Updates that no honest peer makes are refused, reported with their owner, and left out."""

import re
from collections.abc import Callable
from compression import zstd
from typing import Any

import numpy as np
import pytest
import trio

from p2pfl_torrent.core.model.chunk_files import encode_chunk_file
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.round import encoders, update_maker
from p2pfl_torrent.core.transfer.manifest import (
    SIGNING_CONTEXT,
    VERSION,
    Manifest,
    ManifestHeader,
    SignedHeader,
    encode_header_gossip,
    make_manifest,
)
from p2pfl_torrent.core.user_events import PeerDropped, UpdateRefused
from tests.core.model.zstd_forgery import zeros
from tests.peer.swarms import NUM_CHUNKS, Member, all_done, swarm, until

HOSTILE = 2
# Ranking by the last update would raise an error at the hostile peer itself.
CHUNKS: dict[str, Any] = {"importance_method": "l2_norm"}
PACKED: dict[str, Any] = {**CHUNKS, "zstd_level": 1}


def poison(value: float) -> Callable[[bytes], bytes]:
    return lambda file: file[:-4] + np.float32(value).tobytes()


def bomb(file: bytes) -> bytes:
    """Return a few hundred bytes that unpack to 16 MiB."""
    return zstd.compress(bytes(1 << 24))


def lying_bomb(file: bytes) -> bytes:
    """The same, with a frame header that declares the agreed size."""
    return zeros(1 << 24, declared=zstd.get_frame_info(file).decompressed_size)


FILES: dict[str, tuple[dict[str, Any], Callable[[bytes], bytes], str]] = {
    "NaN": (CHUNKS, poison(np.nan), "holds NaN or infinity in '"),
    "infinity": (CHUNKS, poison(-np.inf), "holds NaN or infinity in '"),
    "another dtype": (
        CHUNKS, lambda file: file.replace(b'"F32"', b'"I32"'), "has another header than agreed",
    ),
    "another shape": (
        CHUNKS,
        lambda file: re.sub(rb"(\d+)\]", lambda found: found[1][::-1] + b"]", file, count=1),
        "has another header than agreed",
    ),
    "no safetensors": (CHUNKS, lambda file: bytes(len(file)), "has another header than agreed"),
    "a bomb": (PACKED, bomb, "has a zstd frame of 16777216 bytes in place of "),
    "a bomb that lies": (PACKED, lying_bomb, "has a damaged zstd frame"),
    "half a frame": (PACKED, lambda file: file[: len(file) // 2], "has a damaged zstd frame"),
    "two frames": (PACKED, lambda file: file[:40] + file[:40], "has a damaged zstd frame"),
}  # fmt: skip
"""Name -> keys of ``chunk``, how each file is changed, and the reason in the event."""

MANIFESTS: dict[str, tuple[dict[str, Any], str]] = {
    "no samples": ({"num_samples": 0}, "malformed"),
    "absurdly many samples": ({"num_samples": 1 << 52}, "above the agreed bound"),
    "no number of samples": ({"num_samples": 1 << 60}, "malformed"),
    "only important chunks": ({"ranks": [NUM_CHUNKS - 1] * NUM_CHUNKS}, "not a permutation"),
}
"""Name -> changed fields of the manifest, and the reason in the event."""


class HostileMember:
    """Lets one member write changed files, or sign a changed manifest."""

    def __init__(
        self, spoil: Callable[[bytes], bytes] = lambda file: file, **signed: object
    ) -> None:
        self._spoil = spoil
        self._signed = signed
        self._layouts: set[int] = set()

    async def mark_as_hostile(self, member: Member, round: int) -> None:
        if member.number == HOSTILE:
            self._layouts.add(id(member.swarm_member.layout))
            if self._signed:  # it only publishes: its own aggregate does not matter
                member.exchange_driver.wait_for_outcome = trio.sleep_forever  # type: ignore[method-assign]

    def encode(self, layout: Layout, index: int, arrays: Arrays, *others: Any) -> list[bytes]:
        file = b"".join(encode_chunk_file(layout, index, arrays, *others))
        return [self._spoil(file) if id(layout) in self._layouts else file]

    def sign(self, *, layout: Layout, **values: Any) -> Manifest:
        if id(layout) in self._layouts:
            values.update(self._signed)
        return make_manifest(layout=layout, **values)


@pytest.mark.thorough
@pytest.mark.parametrize("name", FILES)
async def test_chunk_files_that_cannot_be_averaged_are_left_out(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    chunk, spoil, reason = FILES[name]
    attack = HostileMember(spoil)
    monkeypatch.setattr(encoders, encode_chunk_file.__name__, attack.encode)
    async with swarm(3, before_exchange=attack.mark_as_hostile, chunk=chunk) as members:
        await all_done(members)
    hostile = members[HOSTILE - 1]
    for member in members:
        refused = member.events_of(UpdateRefused)
        assert [(event.owner, event.round) for event in refused] == [
            (hostile.id, 1),
            (hostile.id, 2),
        ]
        assert {event.chunks for event in refused} == {NUM_CHUNKS}
        assert all(f"chunk 0 {reason}" in event.reason for event in refused)
    for round in (1, 2):
        reports = [member.reports[round - 1] for member in members]
        assert (
            len({report.model_hash for report in reports}) == 1
        )  # the owner reads its own file from the store, too
        for report in reports:
            statuses = {owner.owner: owner.status for owner in report.owners}
            assert statuses.pop(hostile.id) == "refused"
            assert set(statuses.values()) == {"complete"}
            assert report.untouched == 0  # the others' updates were merged


@pytest.mark.thorough
@pytest.mark.parametrize("name", MANIFESTS)
async def test_manifests_with_invalid_fields_are_refused(
    skipping_clock, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    signed, reason = MANIFESTS[name]
    attack = HostileMember(**signed)
    monkeypatch.setattr(update_maker, make_manifest.__name__, attack.sign)
    async with swarm(
        3,
        before_exchange=attack.mark_as_hostile,
        chunk=CHUNKS,
        bittorrent={"timeout": 3.0, "linger": 0.0},
        federate={
            "total_round_num": 1
        },  # the honest peers wait for the hostile one until the timeout
    ) as members:
        honest = [member for member in members if member.number != HOSTILE]
        await all_done(honest)
    hostile = members[HOSTILE - 1]
    for member in honest:
        assert {event.peer for event in member.events_of(PeerDropped)} == {hostile.id}
        assert all(reason in event.reason for event in member.events_of(PeerDropped))
        for report, other in zip(member.reports, honest[0].reports, strict=True):
            assert report.model_hash == other.model_hash
            statuses = {owner.owner: owner.status for owner in report.owners}
            assert statuses.pop(hostile.id, "missing") == "missing"
            assert set(statuses.values()) == {"complete"}


FIRST_SIGNED = {"two manifests for a round": 1, "a manifest for a far round": 1000}
"""The round of a manifest that is gossiped before the correct one of round 1."""


@pytest.mark.thorough
@pytest.mark.parametrize("name", FIRST_SIGNED)
async def test_an_additional_manifest(name: str) -> None:
    equivocates = FIRST_SIGNED[name] == 1
    has_arrived = trio.Event()

    async def before_exchange(member: Member, round: int) -> None:
        if member.number != HOSTILE:
            return
        node, others = member.node, [other for other in members if other is not member]
        statuses = [other.node.local.gossip.counters.delivered for other in others]
        header = ManifestHeader(
            VERSION,
            node.member.genesis.swarm_id,
            FIRST_SIGNED[name],
            member.id,
            bytes(32),
            1,
            1,
            bytes(32),
        )
        signature = node.local.identity.sign(SIGNING_CONTEXT + header.encode())
        node.member.connection.gossip_manifest(
            encode_header_gossip(SignedHeader(header, header.encode(), signature))
        )
        await until(
            lambda: all(
                other.node.local.gossip.counters.delivered > before
                for other, before in zip(others, statuses, strict=True)
            )
        )
        has_arrived.set()

    async with swarm(
        3, before_exchange=before_exchange, federate={"total_round_num": 1}
    ) as members:
        honest = [member for member in members if member.number != HOSTILE]
        await all_done(honest)
    assert has_arrived.is_set()
    hostile = members[HOSTILE - 1]
    assert honest[0].reports[0].model_hash == honest[1].reports[0].model_hash
    for member in honest:
        counted = {owner.owner for owner in member.reports[0].owners if owner.chunks}
        # Its own seal can name one of its two updates, and all then count the same one.
        has_decided = member.exchange_driver.machine.sealing.seals.head.decider == hostile.id
        assert (hostile.id in counted) == (has_decided or not equivocates)
        dropped = [event.reason for event in member.events_of(PeerDropped)]
        assert len(dropped) == (1 if equivocates else 0)
        assert all(" two manifests for round 1" in reason for reason in dropped)


BOUNDED = {"values without measure": poison(1e30)}
"""Values that can be averaged, but whose effect ``federate.clip_norm`` limits."""


@pytest.mark.thorough
@pytest.mark.parametrize("name", BOUNDED)
async def test_very_large_values_are_clipped(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    attack = HostileMember(BOUNDED[name])
    monkeypatch.setattr(encoders, encode_chunk_file.__name__, attack.encode)
    async with swarm(
        3, before_exchange=attack.mark_as_hostile, chunk=CHUNKS, federate={"clip_norm": 3.0}
    ) as members:
        await all_done(members)
    for member in members:
        assert not member.events_of(UpdateRefused)
        assert {report.model_hash for report in member.reports} == {
            report.model_hash for report in members[0].reports
        }
        assert all(weight.abs().max() < 10 for weight in member.model.parameters())

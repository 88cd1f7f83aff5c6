"""Manifests of updates whose layers are files, and of averages with depths."""

import pytest

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.transfer.average_manifest import (
    AveragedChunk,
    decode_update_or_average,
    make_average_manifest,
)
from p2pfl_torrent.core.transfer.manifest import NO_NEEDS, OwnerNeeds, block_hashes, make_manifest
from p2pfl_torrent.overlay.identity import Identity, verify

SETTINGS = {
    "federate": {"mode": "reduce"},
    "chunk": {"compression": "progressive", "num_chunks": 2},
}
CONFIG = PeerConfig.from_mapping(SETTINGS)
LAYOUT = plan_layout(CONFIG, ModelSpec((TensorSpec("w", "F32", (2, 50_000)),)))
OWNER = Identity.ephemeral()
COMMON = {"layout": LAYOUT, "swarm": bytes(32), "round": 1, "base_hash": bytes(32)}
FIRST, SECOND = bytes(32), bytes([1]) * 32


def update(sizes, ranks=(0, 1), needs=NO_NEEDS):
    """Return a manifest with these sizes of the layers and the exact file of both chunks."""
    sizes = [size for size in sizes for _ in LAYOUT.chunks]
    blocks = [block_hashes(bytes(max(0, size)), LAYOUT.block_size) for size in sizes]
    return make_manifest(
        **COMMON, owner=OWNER.peer_id, num_samples=1, sizes=sizes, ranks=ranks, blocks=blocks,
        sign=OWNER.sign, needs=needs,
    )  # fmt: skip


def average(depths, file_depth=5):
    chunk = AveragedChunk(bytes(100), (SECOND, FIRST), depths=depths, file_depth=file_depth)
    return make_average_manifest({1: chunk}, **COMMON, signer=OWNER.peer_id, sign=OWNER.sign)


def received(manifest):
    return decode_update_or_average(
        manifest.encode(), layout=LAYOUT, swarm=bytes(32), verify=verify, max_num_samples=1
    )


def test_an_update_says_which_files_hold_each_depth():
    manifest = received(update([10, 20, 30, 0, 0, 0, 0, 200_100], ranks=(1, 0)))

    assert manifest.ranks == (1, 0)
    assert manifest.offered_depths(1) == (1, 2, 3, EXACT)
    assert [list(manifest.files(1, depth)) for depth in (3, EXACT)] == [[1, 3, 5], [15]]


def test_a_file_can_have_several_layers():
    manifest = received(update([0, 30, 0, 0, 50, 0, 0, 200_100]))

    assert manifest.offered_depths(1) == (2, 5, EXACT)
    assert [list(manifest.files(1, depth)) for depth in (2, 5)] == [[3], [3, 9]]
    assert manifest.entries[manifest.files(1, 4)[-1]].size == 0


def test_an_update_with_a_chunk_that_has_no_file_is_refused():
    sizes = [0] * (LAYOUT.num_files - 1) + [200_100]
    blocks = [block_hashes(bytes(size), LAYOUT.block_size) for size in sizes]
    manifest = make_manifest(
        **COMMON, owner=OWNER.peer_id, num_samples=1, sizes=sizes, ranks=(0, 1), blocks=blocks,
        sign=OWNER.sign,
    )  # fmt: skip

    with pytest.raises(RemoteProtocolError, match="chunk 0 has no file"):
        received(manifest)


@pytest.mark.parametrize(
    ("sizes", "reason"),
    [
        ([100_000] * 7 + [0], "claims"),
        ([10, 0, 0, 0, 0, 0, 0, 300_000], "claims"),
        ([10, -5, 0, 0, 0, 0, 0, 0], "claims"),
        ([10, 20], "other chunks or layers"),
    ],
)
def test_an_update_with_impossible_layers_is_refused(sizes, reason):
    with pytest.raises(RemoteProtocolError, match=reason):
        received(update(sizes))


def test_an_update_says_what_its_owner_needs():
    needs = OwnerNeeds(is_jump=True, downlink=64_000)

    assert received(update([10] * 8, needs=needs)).needs == needs


@pytest.mark.parametrize(
    ("depths", "own"),
    [
        ({}, EXACT),
        ({SECOND: 2}, 5),
        ({SECOND: 2}, 7),
        ({FIRST: 7, SECOND: 6}, 6),
        ({FIRST: 7}, EXACT),
    ],
    ids=str,
)
def test_an_average_has_a_depth_of_its_own(depths, own):
    manifest = received(average(depths, own))

    assert manifest.depths == {1: depths}
    assert manifest.offered_depths(1) == (own,)


@pytest.mark.parametrize("depth", [4, 8])
def test_an_average_whose_file_has_an_impossible_depth_is_refused(depth):
    with pytest.raises(RemoteProtocolError, match="an impossible depth"):
        received(average({FIRST: 3}, depth))


@pytest.mark.parametrize("depth", [0, 8])
def test_an_average_with_an_impossible_depth_is_refused(depth):
    with pytest.raises(RemoteProtocolError, match="impossible depths"):
        received(average({FIRST: depth}))

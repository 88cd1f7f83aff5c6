"""The files that a member keeps for others are bounded, and go when nobody needs them."""

import random
from contextlib import closing

import pytest
import trio

from p2pfl_torrent.core.round.patches import Patch, encode_patch
from p2pfl_torrent.peer.weights import shared_files
from p2pfl_torrent.store.patch_files import PatchFiles
from tests.peer.swarms import all_done, swarm


@pytest.fixture
def patches(tmp_path):
    return PatchFiles(tmp_path)


@pytest.fixture
def files(patches):
    with closing(shared_files.SharedFiles(1 << 20, {}.get, patches, random.Random(0))) as opened:
        yield opened


def store_patch(patches, round):
    """Store a small patch, and return its id."""
    ends = bytes([round - 1]) * 32, bytes([round]) * 32
    patches.save(round, encode_patch(*ends, [bytes(20)]))
    return Patch(*ends, 0).file_id


async def download(files, file_id):
    """Open a file for the peer z, and return the sender's file object."""
    async with files.open(file_id, "z") as shared:
        return shared.file


async def test_small_patches_cannot_use_up_the_file_descriptors(files, patches, autojump_clock):
    opened = []
    for round in range(1, 100):
        opened.append(await download(files, store_patch(patches, round)))
        patches.make_room(0)
        files.trim()
    assert sum(not file.closed for file in opened) == shared_files.MAX_PINNED_FILES


async def test_a_file_that_nobody_needs_is_closed_before_it_is_deleted(files, patches):
    file_id = store_patch(patches, 1)
    file = await download(files, file_id)
    files.trim(caught_up="z")
    assert file.closed
    assert not (await download(files, file_id)).closed


async def test_a_pinned_file_is_freed_although_no_round_ends(files, patches, autojump_clock):
    """No round ends while the disk is full."""
    abandoned = await download(files, store_patch(patches, 1))
    async with files.open(store_patch(patches, 2), "y") as in_use:
        patches.make_room(0)
        for is_freed in (False, True):
            with trio.move_on_after(0.6 * shared_files.MAX_ABSENCE):
                await files.run()
            assert (abandoned.closed, in_use.file.closed) == (is_freed, False)


@pytest.mark.thorough
async def test_a_finished_run_leaves_no_patches(tmp_path):
    async def count_patches(member, round):
        kept[member.number] = len(list(tmp_path.glob(f"{member.number}/patches/*")))

    kept, sections = {}, {"federate": {"mode": "reduce"}, "chunk": {"compression": "int8"}}
    async with swarm(2, before_exchange=count_patches, state_dirs=tmp_path, **sections) as members:
        await all_done(members)
    assert kept == {1: 1, 2: 1}
    assert not list(tmp_path.glob("*/patches/*"))

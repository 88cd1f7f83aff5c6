"""Patches on the disk stay within their bounds, and never stop a peer."""

from p2pfl_torrent.core.round.patches import MAX_PATCHES, encode_patch
from p2pfl_torrent.store.patch_files import PatchFiles
from tests.peer.disks import Disk

PARTS = encode_patch(bytes(32), bytes(range(32)), [bytes(20)])  # 100 bytes


def names(folder):
    return {path.name for path in (folder / "patches").iterdir()}


def test_the_oldest_patches_make_room_also_after_a_restart(tmp_path):
    patches = PatchFiles(tmp_path)
    for round in range(1, 102):
        patches.make_room(1e9)
        patches.save(round, PARTS)
    assert len(names(tmp_path)) == MAX_PATCHES
    PatchFiles(tmp_path).make_room(300)
    assert names(tmp_path) == {"round-99", "round-100", "round-101"}


def test_a_full_disk_and_damaged_files_only_lose_patches(tmp_path, monkeypatch):
    PatchFiles(tmp_path).save(1, PARTS)
    (tmp_path / "patches" / "round-2").write_bytes(b"damaged")
    (tmp_path / "patches" / "round-3.tmp").write_bytes(b"".join(PARTS))
    patches = PatchFiles(tmp_path)
    Disk(tmp_path, monkeypatch).full = True
    patches.save(4, PARTS)
    assert names(tmp_path) == {path.name for path in patches.stored} == {"round-1"}

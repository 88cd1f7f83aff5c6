"""``Store``: chunk bytes, finished rounds, pruning, and damaged or full disks."""

import contextlib
import errno
import os
import re
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors import deserialize

from p2pfl_torrent.core.errors import DiskFullError, LocalProtocolError
from p2pfl_torrent.core.model.chunking import cut_model, decode_plain_chunk, encode_plain_chunk
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.average_manifest import AveragedChunk, make_average_manifest
from p2pfl_torrent.core.transfer.manifest import (
    Manifest,
    block_hashes,
    decode_manifest,
    make_manifest,
)
from p2pfl_torrent.store import DamagedError, Store, StoreError, quarantine, update_files
from p2pfl_torrent.store.update_store import CHUNKS_PER_TRANSACTION
from tests.core.small_models import finite_arrays, same_bits
from tests.example_counts import scaled

SWARM = b"\x01" * 32
LAYOUT = cut_model(
    ModelSpec((TensorSpec("w", "F32", (12, 3)), TensorSpec("b", "U8", (7,)))),
    num_chunks=4,
    block_size=64,
)
CHUNKS = len(LAYOUT.chunks)
SOURCE = PeerId("source")


def decode(data: bytes) -> Manifest:
    return decode_manifest(
        data,
        layout=LAYOUT,
        swarm=SWARM,
        verify=lambda peer, message, signature: signature == b"signed by " + peer.encode(),
        max_num_samples=100,
    )


class Update:
    """An owner's update of a round, with its manifest and chunks."""

    def __init__(self, owner: str, round: int) -> None:
        arrays = finite_arrays(LAYOUT.spec, hash((len(owner), ord(owner[-1]), round)) % 1000)
        self.files = [encode_plain_chunk(LAYOUT, index, arrays) for index in range(CHUNKS)]
        self.manifest = make_manifest(
            layout=LAYOUT,
            swarm=SWARM,
            round=round,
            owner=PeerId(owner),
            base_hash=b"\x02" * 32,
            num_samples=10,
            sizes=[len(file) for file in self.files],
            ranks=list(range(CHUNKS)),
            blocks=[block_hashes(file, LAYOUT.block_size) for file in self.files],
            sign=lambda message: b"signed by " + owner.encode(),
        )
        self.id = self.manifest.update

    def put(self, store: Store, chunks: str = "#" * CHUNKS) -> Update:
        """Store chunks: "#" is complete, "+" half written and "." missing."""
        store.put_manifest(self.manifest)
        for index, state in enumerate(chunks):
            if state == "#":
                store.write(self.id, index, 0, self.files[index])
                store.complete_chunk(self.id, index, SOURCE)
            elif state == "+":
                store.write(self.id, index, 0, self.files[index][: LAYOUT.block_size])
        return self


def opened(
    path: Path, *, keep_rounds: int = 2, fill_max_age: int = 5, packs: bool = False
) -> Store:
    return Store(
        path,
        LAYOUT,
        swarm=SWARM,
        keep_rounds=keep_rounds,
        fill_max_age=fill_max_age,
        decode=decode,
        is_packed=lambda manifest: packs,
    )


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with opened(tmp_path) as store:
        yield store


def read(store: Store, update: UpdateId, chunk: int, offset: int, size: int) -> bytes:
    into = bytearray(size)
    store.read(update, chunk, offset, memoryview(into))
    return bytes(into)


def files_in(path: Path) -> set[str]:
    return {file.name for file in (path / "updates").iterdir()}


# --- bytes -----------------------------------------------------------------------------------


def lose_pages(path: Path, update: Update) -> None:
    """Put an older update's bytes into a file, as a reused one has where writes were lost."""
    with (path / "updates" / update.id.hex()).open("r+b") as file:
        file.write(b"".join(Update("older", 1).files))


def test_a_chunk_that_has_lain_on_the_disk_is_hashed_again(store, tmp_path, monkeypatch) -> None:
    sound, damaged = Update("a", 2).put(store), Update("b", 2).put(store)
    lose_pages(tmp_path, damaged)
    monkeypatch.setattr(update_files, "FRESH_SECONDS", -1.0)
    assert store.chunk(sound.id, 0) == sound.files[0]
    with pytest.raises(StoreError, match="is damaged: check the disk, start the peer again"):
        store.chunk(damaged.id, 0)


def test_a_fresh_chunk_is_hashed_again_after_a_failed_close(store, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(update_files, "MAX_OPEN_FILES", 1)
    update = Update("a", 2).put(store)
    lose_pages(tmp_path, update)
    opened = store._files._open[update.id]

    def close() -> None:  # as a network drive whose disk is full
        type(opened).close(opened)
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(opened, "close", close)
    other = Update("b", 2).put(store)
    monkeypatch.undo()
    assert store.chunk(other.id, 0) == other.files[0]
    with pytest.raises(StoreError, match="is damaged"):
        store.chunk(update.id, 0)


def test_stored_chunks_are_valid_safetensors_files(store: Store, tmp_path: Path) -> None:
    update = Update("a", 1).put(store)
    for index, file in enumerate(update.files):
        view = store.chunk(update.id, index)
        assert view.readonly
        assert view == file
        deserialize(bytes(view))  # type: ignore[no-untyped-call]  # it has no types
        assert read(store, update.id, index, 3, 20) == file[3:23]
    on_disk = (tmp_path / "updates" / update.id.hex()).read_bytes()
    assert on_disk == b"".join(update.files)


def test_complete_chunks_are_recorded_in_batches(tmp_path: Path) -> None:
    def recorded(store: Store) -> int:
        [(count,)] = store._db.query("SELECT COUNT(*) FROM chunks")
        return int(count)

    owners = -(-CHUNKS_PER_TRANSACTION // CHUNKS)
    with opened(tmp_path) as store:
        for number in range(owners):
            update = Update(f"owner {number}", 1)
            store.put_manifest(update.manifest)
        for number in range(owners):
            for chunk in range(CHUNKS):
                before = number * CHUNKS + chunk
                assert recorded(store) == before // CHUNKS_PER_TRANSACTION * CHUNKS_PER_TRANSACTION
                update = Update(f"owner {number}", 1)
                store.write(update.id, chunk, 0, update.files[chunk])
                store.complete_chunk(update.id, chunk, SOURCE)
    with opened(tmp_path) as store:
        assert recorded(store) == owners * CHUNKS


def test_the_log_of_the_database_waits_for_the_end_of_a_round(store, tmp_path) -> None:
    """Moving it into the database waits for the disk, which a large model keeps busy."""
    database = tmp_path / "chunks.sqlite"
    before = database.stat().st_size
    for round in range(1, 1500):  # each transaction adds at least a page to the log
        store.record_merged({UpdateId(bytes(32)): round})
    assert database.stat().st_size == before
    store.finish_round(1, "complete", bytes(32), b"{}", [])
    assert database.stat().st_size > before


def test_a_mapped_chunk_outlives_its_file(store: Store) -> None:
    update = Update("a", 1).put(store)
    arrays = decode_plain_chunk(LAYOUT, 0, store.chunk(update.id, 0))
    before = [array.copy() for array in arrays]
    assert store.prune(99) == [update.id]
    assert all(same_bits(a, b) for a, b in zip(arrays, before, strict=True))


@given(st.data())
@settings(max_examples=scaled(25))
def test_verified_blocks_are_those_that_were_written(
    tmp_path_factory: pytest.TempPathFactory, data: st.DataObject
) -> None:
    update = Update("a", 1)
    blocks = [(c, b) for c in range(CHUNKS) for b in range(update.manifest.entries[c].num_blocks)]
    written: set[tuple[int, int]] = set()
    with opened(tmp_path_factory.mktemp("store")) as store:
        store.put_manifest(update.manifest)
        for chunk, block in data.draw(st.lists(st.sampled_from(blocks), unique=True)):
            offset, size = update.manifest.block_range(chunk, block, 1, LAYOUT.block_size)
            store.write(update.id, chunk, offset, update.files[chunk][offset : offset + size])
            written.add((chunk, block))
        for chunk in range(CHUNKS):
            found = set(store.verified_blocks(update.id, chunk))
            assert found == {block for c, block in written if c == chunk}


@pytest.mark.parametrize(("offset", "size"), [(-1, 1), (0, 10_000), (10_000, 1), (1, None)])
def test_access_outside_a_chunk_is_refused(store: Store, offset: int, size: int | None) -> None:
    update = Update("a", 1).put(store)
    length = len(update.files[0]) if size is None else size
    with pytest.raises(LocalProtocolError):
        store.write(update.id, 0, offset, bytes(length))
    with pytest.raises(LocalProtocolError):
        read(store, update.id, 0, offset, length)
    assert store.chunk(update.id, 1) == update.files[1]


def test_there_can_be_more_updates_than_open_files(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(update_files, "MAX_OPEN_FILES", 2)
    updates = [Update(owner, 1).put(store) for owner in "abcde"]
    for update in updates:
        for index, file in enumerate(update.files):
            assert read(store, update.id, index, 0, len(file)) == file


def test_lost_bytes_raise_a_store_error(store: Store, tmp_path: Path) -> None:
    update = Update("a", 1).put(store)
    path = tmp_path / "updates" / update.id.hex()
    path.write_bytes(path.read_bytes()[:100])
    with pytest.raises(StoreError, match="lost bytes"):
        read(store, update.id, CHUNKS - 1, 0, 10)
    with pytest.raises(StoreError, match="cannot be read"):
        store.chunk(update.id, CHUNKS - 1)


def test_a_full_disk_raises_a_store_error(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    update = Update("a", 1).put(store, "")

    def full(*_: object) -> int:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr("p2pfl_torrent.store.mapped.write_at", full)
        with pytest.raises(StoreError, match="No space left"):
            store.write(update.id, 0, 0, b"x")
    update.put(store)
    assert store.verified_blocks(update.id, 0).complete


# --- after a restart -------------------------------------------------------------------------


def test_a_restart_finds_all_data(tmp_path: Path) -> None:
    with opened(tmp_path) as store:
        late, full = Update("b", 1).put(store, "#+.#"[:CHUNKS]), Update("a", 2).put(store)
        store.finish_round(1, "complete", b"h" * 32, b"{}", [late.id])
        store.finish_round(2, "deadline", b"i" * 32, b"{}", [])
    with opened(tmp_path) as store:
        assert store.manifests() == [late.manifest, full.manifest]
        assert store.merged_updates() == {late.id: 1}
        assert store.last_round() == (2, b"i" * 32)
        for index, state in enumerate("#+.#"[:CHUNKS]):
            found = store.verified_blocks(late.id, index)
            assert (found.complete, found.count > 0) == (state == "#", state != ".")
        assert store.chunk(full.id, 0) == full.files[0]


def test_a_new_directory_has_no_rounds(store: Store) -> None:
    assert store.last_round() is None
    assert (store.merged_updates(), store.manifests()) == ({}, [])


def test_a_damaged_chunk_is_no_longer_complete(tmp_path: Path) -> None:
    with opened(tmp_path) as store:
        old, new = Update("a", 1).put(store), Update("a", 4).put(store)
    path = tmp_path / "updates" / new.id.hex()
    data = bytearray(path.read_bytes())
    data[10] ^= 1
    path.write_bytes(data)
    with opened(tmp_path) as store:
        assert not store.verified_blocks(new.id, 0).complete
        assert store.prune(4) == []  # the old one holds the last good version of chunk 0
    with opened(tmp_path) as store:
        new.put(store, "#")
        assert store.prune(4) == [old.id]


def test_the_last_good_copy_is_kept_when_a_file_is_missing(tmp_path: Path) -> None:
    with opened(tmp_path) as store:
        Update("a", 1).put(store)
        new = Update("a", 4).put(store)
    (tmp_path / "updates" / new.id.hex()).unlink()
    with opened(tmp_path) as store:
        assert not any(store.verified_blocks(new.id, index).count for index in range(CHUNKS))
        assert store.prune(4) == []


def test_an_unrecorded_chunk_is_found_by_its_hashes(tmp_path: Path) -> None:
    with opened(tmp_path) as store:
        old, new = Update("a", 1).put(store), Update("a", 4).put(store, "")
        for index, file in enumerate(new.files):
            store.write(new.id, index, 0, file)
        assert store.prune(4) == []
    with opened(tmp_path) as store:
        assert all(store.verified_blocks(new.id, index).complete for index in range(CHUNKS))
        assert store.prune(4) == [old.id]


def test_unknown_files_and_damaged_manifests_are_deleted(tmp_path: Path) -> None:
    with opened(tmp_path) as store:
        good, bad = Update("a", 1).put(store), Update("b", 1).put(store)
    (tmp_path / "updates" / ("ab" * 32)).write_bytes(b"from an update that is forgotten")
    with contextlib.closing(sqlite3.connect(tmp_path / "chunks.sqlite")) as db, db:
        db.execute("UPDATE manifests SET encoded = x'00' WHERE id = ?", (bad.id,))
    with opened(tmp_path) as store:
        assert [manifest.update for manifest in store.manifests()] == [good.id]
        assert files_in(tmp_path) == {good.id.hex()}
        bad.put(store)  # fetched again
        assert store.chunk(bad.id, 0) == bad.files[0]


def test_a_manifest_is_stored_only_once(store: Store) -> None:
    update = Update("a", 1).put(store)
    store.put_manifest(update.manifest)
    assert store.manifests() == [update.manifest]
    assert store.chunk(update.id, 0) == update.files[0]


# --- pruning ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("history", "round", "kept"),
    [
        # "1####" is the update of round 1 with all chunks
        ("1#### 2#### 3####", 3, "1 2 3"),  # the two finished rounds and the current one
        ("1#### 2#### 3####", 4, "2 3"),
        ("1#### 2#### 3####", 99, ""),
        ("1#### 3##.# 4##.#", 5, "1 3 4"),  # chunk 2 was last received in round 1
        ("1#### 3##.# 4##.#", 7, "4 1"),  # ... and replaces missing ones until it is too old
        ("1#### 3##.# 4##.#", 8, "4"),
        ("1#### 2.... 3....", 5, "1 3"),
        ("1....", 4, ""),  # no chunk was received that could replace a missing one
        ("1++++ 2####", 4, "2"),
    ],
)
def test_old_updates_are_kept_while_they_can_replace_missing_chunks(
    tmp_path: Path, history: str, round: int, kept: str
) -> None:
    with opened(tmp_path, keep_rounds=2, fill_max_age=6) as store:
        updates = {}
        for text in history.split():
            updates[text[0]] = Update("a", int(text[0])).put(store, text[1 : 1 + CHUNKS])
        forgotten = store.prune(round)
        stay = {updates[number].id for number in kept.split()}
        assert set(forgotten) == {update.id for update in updates.values()} - stay
        assert {manifest.update for manifest in store.manifests()} == stay
    with opened(tmp_path) as store:
        assert {manifest.update for manifest in store.manifests()} == stay
        assert files_in(tmp_path) <= {update.hex() for update in stay}


def test_chunks_of_another_owner_replace_nothing(store: Store) -> None:
    old = Update("a", 1).put(store)
    Update("b", 4).put(store)
    assert store.prune(4) == []
    Update("a", 4).put(store)
    assert store.prune(4) == [old.id]


def test_a_pruned_update_can_be_stored_again(store: Store) -> None:
    update = Update("a", 1).put(store)
    store.finish_round(1, "complete", b"h" * 32, b"{}", [update.id])
    assert store.prune(99) == [update.id]
    assert store.merged_updates() == {}
    update.put(store)
    assert store.chunk(update.id, 0) == update.files[0]


def test_the_file_of_a_pruned_update_is_reused(tmp_path: Path) -> None:
    with opened(tmp_path, keep_rounds=1, fill_max_age=0) as store:
        old = Update("anna", 1).put(store)
        inode = (tmp_path / "updates" / old.id.hex()).stat().st_ino
        assert store.prune(3) == [old.id]
        new = Update("berta", 3)
        store.put_manifest(new.manifest)
        store.write(new.id, 0, 0, new.files[0])
        store.complete_chunk(new.id, 0, SOURCE)
        path = tmp_path / "updates" / new.id.hex()
        assert path.stat().st_ino == inode
        assert store.chunk(new.id, 0) == new.files[0]
        assert not store.verified_blocks(new.id, 1).complete  # the old bytes match no hash
    assert files_in(tmp_path) == {new.id.hex()}


def test_an_update_without_files_keeps_its_manifest_after_a_restart(tmp_path: Path) -> None:
    with opened(tmp_path) as store:
        old = Update("anna", 1).put(store)
        inode = (tmp_path / "updates" / old.id.hex()).stat().st_ino
        store.delete_files([old.id])
        new = Update("anna", 2).put(store)
        assert files_in(tmp_path) == {new.id.hex()}
        assert (tmp_path / "updates" / new.id.hex()).stat().st_ino == inode
    with opened(tmp_path) as store:
        assert [each.update for each in store.manifests()] == [old.id, new.id]
        assert not store.recorded_chunks(old.id)
        assert not store.verified_blocks(old.id, 0).count
        assert old.id in store.prune(10)


def test_a_kill_loses_no_average_that_has_arrived(tmp_path: Path) -> None:
    update = Update("anna", 1)
    averages = make_average_manifest(
        {0: AveragedChunk(update.files[0], (update.id,))},
        layout=LAYOUT,
        swarm=SWARM,
        round=1,
        signer=PeerId("anna"),
        base_hash=bytes(32),
        sign=lambda message: b"signed by anna",
    )
    with opened(tmp_path / "running") as store:
        store.put_manifest(averages)
        store.write(averages.update, 0, 0, update.files[0])
        shutil.copytree(tmp_path / "running", tmp_path / "killed")
    options = {"swarm": SWARM, "keep_rounds": 2, "fill_max_age": 0}
    with Store(tmp_path / "killed", LAYOUT, decode=lambda data: averages, **options) as store:
        assert store.manifests() == [averages]
        assert store.verified_blocks(averages.update, 0).complete


def test_averages_and_updates_reuse_the_files_of_their_own_size(tmp_path: Path) -> None:
    def put(store: Store, round: int) -> list[int]:
        update = Update("anna", round)
        averages = make_average_manifest(
            {0: AveragedChunk(update.files[0], (update.id,))},
            layout=LAYOUT,
            swarm=SWARM,
            round=round,
            signer=PeerId("anna"),
            base_hash=bytes(32),
            sign=lambda message: b"signed by anna",
        )
        store.put_manifest(averages)
        store.write(averages.update, 0, 0, update.files[0])
        store.complete_chunk(averages.update, 0, SOURCE)
        names = averages.update.hex(), update.put(store).id.hex()
        return [(tmp_path / "updates" / name).stat().st_ino for name in names]

    with opened(tmp_path, keep_rounds=1, fill_max_age=0) as store:
        inodes = put(store, 1)
        store.prune(3)
        assert len(files_in(tmp_path)) == 2
        assert put(store, 3) == inodes


def put_share(store: Store, update: Update, chunks: list[int]) -> Path:
    store.put_manifest(update.manifest)
    for chunk in chunks:
        store.write(update.id, chunk, 0, update.files[chunk])
        store.complete_chunk(update.id, chunk, SOURCE)
    return Path("updates", f"{update.id.hex()}.packed")


def test_a_packed_file_has_no_gaps_and_is_reused_for_other_chunks(tmp_path: Path) -> None:
    old, new = Update("anna", 1), Update("berta", 3)
    with opened(tmp_path, keep_rounds=1, fill_max_age=0, packs=True) as store:
        path = tmp_path / put_share(store, old, [3, 1])
        assert path.read_bytes() == old.files[3] + old.files[1]
        inode = path.stat().st_ino
        store.prune(3)
        assert (tmp_path / put_share(store, new, [2, 0])).stat().st_ino == inode
        assert store.chunks(new.id, [0, 2]) == {0: new.files[0], 2: new.files[2]}


def test_the_blocks_of_a_packed_file_are_found_after_a_restart(tmp_path: Path) -> None:
    update = Update("anna", 1)
    with opened(tmp_path, packs=True) as store:
        update.put(store, "..+.")
        put_share(store, update, [3, 0])
    with opened(tmp_path, packs=True) as store:
        found = [store.verified_blocks(update.id, chunk) for chunk in range(CHUNKS)]
        assert [chunk for chunk, blocks in enumerate(found) if blocks.complete] == [0, 3]
        assert (list(found[1]), list(found[2])) == ([], [0])
        put_share(store, update, [1, 2, 4])
        assert store.chunks(update.id, range(CHUNKS)) == dict(enumerate(update.files))


@pytest.mark.parametrize("damage", [b"", b"x" * 1000])
def test_chunks_of_a_damaged_packed_file_can_be_stored_again(tmp_path: Path, damage: bytes) -> None:
    update = Update("anna", 1)
    with opened(tmp_path, packs=True) as store:
        path = tmp_path / put_share(store, update, [3, 0])
    path.write_bytes(damage)
    with opened(tmp_path, packs=True) as store:
        assert not any(store.verified_blocks(update.id, chunk).count for chunk in range(CHUNKS))
        put_share(store, update, [0, 3])
        assert store.chunk(update.id, 3) == update.files[3]


def test_a_share_that_was_stored_with_gaps_stays_readable(tmp_path: Path) -> None:
    with opened(tmp_path) as store:
        update = Update("anna", 1).put(store, ".#.#")
    with opened(tmp_path, packs=True) as store:
        assert store.verified_blocks(update.id, 3).complete
        assert store.chunk(update.id, 1) == update.files[1]


def test_a_reused_file_is_truncated(tmp_path: Path) -> None:
    with opened(tmp_path, keep_rounds=1, fill_max_age=0) as store:
        old = Update("anna", 1).put(store)
        path = tmp_path / "updates" / old.id.hex()
        whole = path.stat().st_size
        with path.open("ab") as file:
            file.write(bytes(100))
        store.prune(3)
        new = Update("berta", 3).put(store)
        assert (tmp_path / "updates" / new.id.hex()).stat().st_size == whole


def test_a_spare_that_is_slow_to_truncate_makes_room_at_once(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("p2pfl_torrent.store.update_files.SLOW_TO_FREE", 100)
    monkeypatch.delattr(os, "truncate")
    with opened(tmp_path, keep_rounds=1, fill_max_age=0) as store:
        old = Update("anna", 1).put(store)
        with (tmp_path / "updates" / old.id.hex()).open("ab") as file:
            file.write(bytes(100))
        store.prune(3)
        new = Update("berta", 3).put(store)
        assert files_in(tmp_path) == {new.id.hex()}


def test_a_file_that_is_still_mapped_is_not_reused(tmp_path: Path) -> None:
    with opened(tmp_path, keep_rounds=1, fill_max_age=0) as store:
        old = Update("anna", 1).put(store)
        mapped = store.chunk(old.id, 0)
        store.prune(3)
        new = Update("berta", 3).put(store)
        assert mapped == old.files[0]
        del mapped  # Windows deletes the file only now
        assert files_in(tmp_path) == {new.id.hex()}


def test_unused_spare_files_are_deleted(tmp_path: Path) -> None:
    updates = tmp_path / "updates"
    with opened(tmp_path, keep_rounds=1, fill_max_age=0) as store:
        Update("anna", 1).put(store)
        store.prune(3)
        assert len(files_in(tmp_path)) == 1
        store.prune(4)
        assert files_in(tmp_path) == set()
        Update("anna", 4).put(store)
        store.prune(6)
        (spare,) = files_in(tmp_path)
        (updates / spare).unlink()  # as a user may do: a new file is created
        Update("anna", 6).put(store)
        store.prune(8)
        assert len(files_in(tmp_path)) == 1
    assert files_in(tmp_path) == set()


def test_a_published_manifest_survives_a_power_cut(
    store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The file is new, so its directory must be synced as well."""
    synced: set[int] = set()
    fsync = os.fsync

    def noted(descriptor: int) -> None:
        fsync(descriptor)
        synced.add(os.fstat(descriptor).st_ino)

    monkeypatch.setattr(os, "fsync", noted)
    store.publish(Update("a", 1).manifest)
    assert tmp_path.stat().st_ino in synced


def test_an_unpublished_update_can_be_deleted(store: Store, tmp_path: Path) -> None:
    mine, other = Update("a", 3).put(store, "#+.."), Update("b", 3).put(store)
    store.forget([mine.id, mine.id, UpdateId(b"\0" * 32)][::2])
    assert store.manifests() == [other.manifest]
    assert files_in(tmp_path) == {other.id.hex()}
    mine.put(store)
    assert store.verified_blocks(mine.id, 0).complete


def test_the_database_needs_no_shared_memory(tmp_path: Path) -> None:
    """Some network drives do not support it. Here, a directory blocks the file that SQLite uses."""
    (tmp_path / "chunks.sqlite-shm").mkdir()
    with opened(tmp_path) as store:
        store.finish_round(1, "complete", b"h" * 32, b"{}", [])
    with opened(tmp_path) as store:
        assert store.last_round() == (1, b"h" * 32)


# --- unusable directories --------------------------------------------------------------------


def test_the_directory_of_another_swarm_is_refused_unchanged(tmp_path: Path) -> None:
    with opened(tmp_path) as store:
        update = Update("a", 1).put(store)
    with pytest.raises(StoreError, match=re.escape(f"{tmp_path} holds the state of another swarm")):
        Store(tmp_path, LAYOUT, swarm=b"\x09" * 32, keep_rounds=2, fill_max_age=5, decode=decode)
    with opened(tmp_path) as store:
        assert store.chunk(update.id, 0) == update.files[0]


def no_database(data: bytes) -> bytes:
    return b"this is no database" * 1000


def cut_short(data: bytes) -> bytes:
    return data[: len(data) - 4096]


def altered(data: bytes) -> bytes:
    """Change the type of all pages but the first, which is stored in the first byte."""
    pages = [data[at : at + 4096] for at in range(0, len(data), 4096)]
    return pages[0] + b"".join(b"\x77" + page[1:] for page in pages[1:])


@pytest.mark.parametrize("damage", [no_database, cut_short, altered])
def test_a_damaged_database_is_quarantined(
    tmp_path: Path, damage: Callable[[bytes], bytes]
) -> None:
    with opened(tmp_path) as store:
        update = Update("a", 1).put(store)
        store.finish_round(1, "complete", b"h" * 32, b"{}", [])
    path = tmp_path / "chunks.sqlite"
    path.write_bytes(damage(path.read_bytes()))
    for _ in range(2):
        with pytest.raises(DamagedError, match=r"chunks\.sqlite is damaged .*: start this peer"):
            opened(tmp_path)
    quarantine(tmp_path)
    for _ in range(2):
        with opened(tmp_path) as store:
            assert store.lost_rounds
            assert (store.last_round(), files_in(tmp_path)) == (None, set())
    with opened(tmp_path) as store:
        update.put(store)
        store.finish_round(7, "late", b"i" * 32, b"{}", [])
        assert not store.lost_rounds
    assert not (tmp_path / "chunks.sqlite.damaged").exists()


def test_data_refused_by_a_full_disk_is_written_later(store: Store, tmp_path: Path) -> None:
    """A limit on the number of pages gives the same error in SQLite as a full disk."""
    database = store._db._db
    (pages,) = database.execute("PRAGMA page_count").fetchone()
    database.execute(f"PRAGMA max_page_count = {pages}")
    updates = [Update(f"owner {number}", 1) for number in range(20)]
    with pytest.raises(DiskFullError, match="make room on its disk"):
        for update in updates:
            store.put_manifest(update.manifest)
    first, *_, last = store.manifests()
    update = next(update for update in updates if update.manifest == last)
    for index, file in enumerate(update.files):
        store.write(update.id, index, 0, file)
        store.complete_chunk(update.id, index, SOURCE)
    with pytest.raises(DiskFullError):
        store.finish_round(1, "complete", b"h" * 32, b"{}", [update.id])
    store.forget([first.update])  # this makes room, so it must work on a full disk
    assert store.last_round() is None
    database.execute("PRAGMA max_page_count = 1000000")
    store.flush()
    kept = store.manifests()
    store.close()
    with opened(tmp_path) as again:
        assert again.last_round() == (1, b"h" * 32)
        assert (again.manifests(), first in kept) == (kept, False)
        assert again.recorded_chunks(update.id) == set(range(CHUNKS))
        assert again.merged_updates() == {update.id: 1}


def test_a_directory_that_cannot_be_created_raises_a_store_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("no directory")
    with pytest.raises(StoreError, match=r"choose another state_dir"):
        opened(tmp_path / "file")


def test_an_unknown_update_raises_a_key_error(store: Store) -> None:
    with pytest.raises(KeyError):
        store.write(UpdateId(b"\0" * 32), 0, 0, b"x")

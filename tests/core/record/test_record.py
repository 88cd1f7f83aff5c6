"""Merging records, and the limits on what other members may add."""

import json
import random
import tracemalloc
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.record import sync
from p2pfl_torrent.core.record.record import MAX_ENTRIES, MAX_STRANGERS, Record
from p2pfl_torrent.overlay.identity import Identity, verify
from p2pfl_torrent.store.record_files import RecordArchive, RecordLog
from tests.core.record.signed_runs import (
    GENESIS,
    MESSAGES,
    MODEL,
    PEERS,
    RECORD,
    RUN,
    entry,
    merge,
    record_of,
    signed,
)

LONG_RUN = [signed(entry(round), signer) for round in range(1, 301) for signer in (0, 1)]


@pytest.mark.parametrize("shares", [(1.0, 0.0), (0.0, 1.0), (0.99, 0.99), (0.8, 0.9)])
def test_two_records_become_their_union(shares):
    rng = random.Random(0)
    parts = [[each for each in LONG_RUN if rng.random() < share] for share in shares]
    one, other = (record_of(*part) for part in parts)
    for _ in range(2):  # the second finds the spans that did not fit into a message
        merge(one, other, 300)
    assert list(one) == list(other) == list(record_of(*parts[0], *parts[1]))
    [request] = merge(one, other, 300)
    marks = b"".join(span.marks for span in sync.decode_sync(request).spans)
    assert len(marks) <= 32  # of two signatures in each of four rounds
    assert len(request) - len(marks) < 150


def test_members_send_only_the_signatures_that_the_other_lacks():
    one = record_of(signed(entry(1), 0, 1))
    other = record_of(signed(entry(1), 1, 2))
    entries = [each for data in merge(one, other, 1) for each in sync.decode_sync(data).entries]
    assert entries == [signed(entry(1), 2), signed(entry(1), 0)]


def test_colliding_marks_hide_no_signature():
    one = record_of(signed(entry(1), 0))
    other = record_of(signed(entry(1), 0, 1))
    [span] = sync.first_request(one, 1).spans
    colliding = sync.Sync((), (replace(span, marks=b"".join(other.marks(1))),))
    assert sync.reply_to(colliding, other).entries == tuple(other)


def test_messages_of_earlier_versions_are_answered_with_all_signatures():
    vectors = json.loads((Path(__file__).parents[2] / "vectors" / "record.json").read_text("utf-8"))
    request, answer, *_ = (sync.decode_sync(bytes.fromhex(each)) for each in vectors["messages"])
    assert sync.reply_to(request, record_of(signed(entry(1), 0), RUN[2])).entries == answer.entries


def test_a_record_that_fills_several_messages_arrives_in_several_merges(monkeypatch):
    monkeypatch.setattr(sync, "FULL", 50_000)
    one, other = record_of(), record_of(*LONG_RUN)
    assert max(map(len, merge(one, other, 300))) < 52_000
    for _ in range(4):
        merge(one, other, 300)
    assert one.size == len(LONG_RUN)


def test_a_false_signature_or_a_malformed_entry_is_a_violation():
    [signature] = signed(entry(1), 0).signatures
    for wrong in (
        replace(RUN[0], entry=entry(2)),
        replace(RUN[0], signatures=(replace(signature, name="b"),)),
        signed(entry(1, (1, 0)), 0),
        signed(replace(entry(1), metrics=(("loss", float("nan")),)), 0),
    ):
        with pytest.raises(RemoteProtocolError):
            record_of().merge(wrong, PEERS, verify)
    with pytest.raises(RemoteProtocolError, match="overlap"):
        sync.decode_sync(msgspec.msgpack.encode([[], [[1, 9, bytes(16)]] * 2]))


def test_a_member_can_neither_fill_the_record_nor_keep_others_out():
    record = record_of()
    for k in range(10):
        record.merge(signed(replace(entry(1), model_hash=bytes([k]) * 32), 3), PEERS, verify)
    assert record.size == MAX_ENTRIES
    invented = [Identity(bytes([9, k]) * 16) for k in range(100)]
    record.merge(signed(entry(1), *invented), PEERS, verify)
    assert record.merge(signed(replace(entry(1), counted=("x",)), 2), PEERS, verify) is None
    assert record.size == MAX_ENTRIES + MAX_STRANGERS
    assert record.merge(RUN[0], PEERS, verify) == RUN[0]


def test_a_newcomer_gets_the_whole_record_however_many_keys_have_left():
    former = [Identity(bytes([9, k]) * 16) for k in range(200)]
    run = [signed(entry(round), 0, key) for round, key in enumerate(former, 1)]
    newcomer = record_of()
    merge(newcomer, record_of(*run), 200)
    assert list(newcomer) == list(record_of(*run))


@pytest.fixture
def archived(tmp_path):
    with closing(RecordArchive(tmp_path)) as archive:
        yield Record(GENESIS.swarm_id, archive)


def test_old_rounds_take_hardly_any_memory(archived):
    tracemalloc.start()
    try:
        for each in LONG_RUN[:200]:
            archived.add(each)
        before = tracemalloc.get_traced_memory()[0]
        for each in LONG_RUN[200:]:
            archived.add(each)
        assert tracemalloc.get_traced_memory()[0] - before < 200 * 100
    finally:
        tracemalloc.stop()


def test_old_rounds_are_served_and_take_late_signatures(archived):
    for each in LONG_RUN[::2]:
        archived.add(each)
    other = record_of(*LONG_RUN[1::2])
    for _ in range(2):
        merge(archived, other, 300)
    assert list(archived) == list(other) == list(record_of(*LONG_RUN))
    assert archived.size == len(LONG_RUN)


def test_a_damaged_old_round_comes_back_from_another_member(archived):
    for each in LONG_RUN:
        archived.add(each)
    archived._archive._file.seek(50)
    archived._archive._file.write(b"damage")
    assert archived.entries(1) == []
    merge(archived, record_of(*LONG_RUN), 300)
    assert list(archived) == list(record_of(*LONG_RUN))


def test_old_rounds_stay_in_memory_if_the_disk_fails(tmp_path):
    record = Record(GENESIS.swarm_id, RecordArchive(tmp_path / "missing"))
    for each in LONG_RUN:
        record.add(each)
    assert list(record) == list(record_of(*LONG_RUN))


def test_the_log_loses_only_damaged_lines(tmp_path):
    log, path = RecordLog(tmp_path, GENESIS.swarm_id), tmp_path / "record.log"
    log.append(RUN[0])
    log.append(RUN[1])
    path.write_bytes(path.read_bytes()[:-9])
    log.append(RUN[2])
    assert list(log.read()) == [RUN[0], RUN[2]]
    assert not list(RecordLog(tmp_path, bytes(32)).read())


def test_messages_and_files_are_those_of_the_vectors():
    vectors = json.loads((Path(__file__).parents[2] / "vectors" / "record.json").read_text("utf-8"))
    assert [each.hex() for each in MESSAGES] == vectors["messages_with_marks"]
    assert (MODEL.hex(), RECORD.hex()) == (vectors["model"], vectors["record"])

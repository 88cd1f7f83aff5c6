"""The manifest of averages, and the vectors of docs/specs/reduce.md."""

import hashlib

import msgspec
import numpy as np
import pytest

from p2pfl_torrent.core.adaptation.lead_rules import rate_candidates
from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.groups import Groups
from p2pfl_torrent.core.model.chunking import decode_plain_chunk
from p2pfl_torrent.core.routes.reduce.check_sums import RandomSums
from p2pfl_torrent.core.routes.reduce.committees import Committees
from p2pfl_torrent.core.terms.genesis import TopologyTerms
from p2pfl_torrent.core.transfer.average_manifest import (
    AveragedChunk,
    decode_update_or_average,
    make_average_manifest,
)
from p2pfl_torrent.core.transfer.manifest import SIGNING_CONTEXT, Level, decode_manifest
from p2pfl_torrent.overlay.identity import verify
from tests.core.test_vectors import FILES, KEY, LAYOUT, SWARM, vectors

VECTORS = vectors("reduce")
A, B = b"a" * 32, b"b" * 32
CHECKS = {"layout": LAYOUT, "swarm": SWARM, "verify": verify, "max_num_samples": 100}
MANIFEST = make_average_manifest(
    {1: AveragedChunk(FILES[1], (B, A)), 0: AveragedChunk(FILES[0], (B,))},
    layout=LAYOUT,
    swarm=SWARM,
    round=3,
    signer=KEY.peer_id,
    base_hash=bytes(32),
    sign=KEY.sign,
)


def test_a_manifest_of_averages_has_these_bytes_and_is_read_back():
    assert MANIFEST.encode().hex() == VECTORS["manifest"]
    decoded = decode_update_or_average(MANIFEST.encode(), **CHECKS)
    assert decoded == MANIFEST
    assert decoded.sources == {0: (B,), 1: (A, B)}


def test_other_modes_refuse_a_manifest_of_averages():
    with pytest.raises(RemoteProtocolError, match="malformed manifest header"):
        decode_manifest(MANIFEST.encode(), **CHECKS)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda updates, rows: rows.reverse(), "not in order"),
        (lambda updates, rows: rows[1].__setitem__(0, 999), "unknown"),
        (lambda updates, rows: updates.reverse(), "updates that are not in order"),
        (lambda updates, rows: rows[0].__setitem__(1, b"short"), "number of block hashes"),
        (lambda updates, rows: rows[0].__setitem__(2, b"\xff"), "spare bits"),
        (lambda updates, rows: rows.pop(), "payload_bytes"),
        (lambda updates, rows: rows.clear(), "malformed table"),
    ],
)
def test_a_signed_table_that_breaks_a_rule_is_refused(change, reason):
    table = msgspec.msgpack.decode(msgspec.msgpack.decode(MANIFEST.encode())[2])
    change(*table)
    encoded = msgspec.msgpack.encode(table)
    table_hash = hashlib.sha256(encoded).digest()
    header = msgspec.structs.replace(MANIFEST.header, table_hash=table_hash).encode()
    wire = msgspec.msgpack.encode([header, KEY.sign(SIGNING_CONTEXT + header), encoded])
    with pytest.raises(RemoteProtocolError, match=reason):
        decode_update_or_average(wire, **CHECKS)


@pytest.mark.parametrize(("part", "reason"), [(1, "not signed by"), (2, "not the one that was")])
def test_a_manifest_that_was_changed_on_its_way_is_refused(part, reason):
    parts = msgspec.msgpack.decode(MANIFEST.encode())
    parts[part] = parts[part][:-1] + bytes([parts[part][-1] ^ 0x40])
    with pytest.raises(RemoteProtocolError, match=reason):
        decode_update_or_average(msgspec.msgpack.encode(parts), **CHECKS)


def test_the_committees_have_these_members():
    case = VECTORS["committees"]
    round, members = case["round"], case["members"]
    candidates = rate_candidates(case["live"], round, case["uplinks"], case["punctual"])
    chosen = Committees(case["seed"], round, len(members), candidates)
    assert [list(chosen.of(chunk)) for chunk in range(len(members))] == members
    roles = case["balanced_roles"]
    balanced = Committees(case["seed"], round, len(roles), candidates, is_balanced=True)
    assert [list(balanced.of(chunk)) for chunk in range(len(roles))] == roles


def test_a_chunk_has_these_sums():
    case = VECTORS["sums"]
    slices = decode_plain_chunk(LAYOUT, case["chunk"], FILES[case["chunk"]])
    sums = RandomSums(LAYOUT, bytes.fromhex(case["seed"])).of_chunk(slices)
    expected = np.frombuffer(bytes.fromhex(case["values"]), "<f8")
    np.testing.assert_allclose(np.frombuffer(sums, "<f8"), expected, rtol=1e-12)


def copies(weight):
    averages = {0: AveragedChunk(FILES[0], (B,), weight), 1: AveragedChunk(FILES[1], (A, B), 12.5)}
    return make_average_manifest(
        averages,
        layout=LAYOUT,
        swarm=SWARM,
        round=3,
        signer=KEY.peer_id,
        base_hash=bytes(32),
        sign=KEY.sign,
        level=Level.COPY,
    ).encode()


def test_a_manifest_of_copies_has_these_bytes_and_the_weights_of_its_group():
    assert copies(7.0).hex() == VECTORS["copies"]
    decoded = decode_update_or_average(copies(7.0), **CHECKS)
    assert (decoded.level, decoded.weights) == (Level.COPY, {0: 7.0, 1: 12.5})


@pytest.mark.parametrize("weight", [0.0, -1.0, 401.0, float("nan"), float("inf")])
def test_a_copy_with_an_impossible_weight_is_refused(weight):
    with pytest.raises(RemoteProtocolError, match="impossible"):
        decode_update_or_average(copies(weight), **CHECKS)


def test_groups_and_delegates_are_those_of_the_vectors():
    case = VECTORS["groups"]
    terms = TopologyTerms(
        "groups", 3, 2, (), (), groups=len(case["members"]), sections=len(case["delegates"])
    )
    groups = Groups(case["roster"], terms, case["seed"])
    assert [groups.members[g] for g in range(terms.groups)] == case["members"]
    assert [[each[g] for g in range(terms.groups)] for each in groups.delegates] == case[
        "delegates"
    ]

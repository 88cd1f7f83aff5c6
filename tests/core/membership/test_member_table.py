"""``MemberTable``: merging gives the same result in any order, and its size is limited."""

import json
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.member_messages import (
    Join,
    Probe,
    Statements,
    Sync,
    answer_sync,
    decode_member_request,
    decode_member_response,
    encode_member_message,
    first_sync,
    second_sync,
)
from p2pfl_torrent.core.membership.member_table import MAX_MEMBERS, MAX_WITNESSES, MemberTable
from p2pfl_torrent.core.membership.statements import (
    ACTIVE,
    LEFT,
    MAX_BATCH_BYTES,
    MAX_STATEMENTS,
    SIGNING_CONTEXT,
    VERSION,
    MemberRecord,
    SignedStatement,
    Suspicion,
    decode_batch,
    encode_batch,
    sign_statement,
)
from p2pfl_torrent.core.peers import PeerId
from simulation.simulated_network import sign_as, verify
from tests.core.member_network import SWARM
from tests.core.membership.test_membership_machine import record, suspicion

VECTORS = Path(__file__).parents[2] / "vectors" / "membership.json"


def suspected(table):
    return {record.peer for record in table if table.is_suspected(record.peer)}


def make_table(*statements: SignedStatement) -> MemberTable:
    result = MemberTable(SWARM, verify)
    result.merge(encode_batch(statements))
    return result


names = st.sampled_from("abcde")
statements = st.lists(
    st.one_of(
        st.builds(
            record, names, st.integers(1, 3), st.sampled_from([ACTIVE, LEFT]), st.integers(1, 3)
        ),
        st.tuples(names, names, st.integers(1, 3))
        .filter(lambda fields: fields[0] != fields[1])
        .map(lambda fields: suspicion(*fields)),
    ),
    max_size=25,
)


@pytest.mark.thorough
@given(batch=statements, data=st.data())
def test_tables_are_equal_after_a_sync_in_any_order_of_arrival(
    batch: list[SignedStatement], data: st.DataObject
) -> None:
    one, other = make_table(), make_table()
    for signed in batch:
        one.merge(encode_batch([signed]))
    for signed in data.draw(st.permutations(batch)):
        other.merge(encode_batch([signed]))
    # A suspicion that arrived before its subject's record was ignored; a sync sends it again.
    for _ in range(2):
        one.merge(other.delta_for(one.fingerprints()))
        other.merge(one.delta_for(other.fingerprints()))
    assert one.digest() == other.digest()
    assert suspected(one) == suspected(other)
    assert not one.merge(other.delta_for(b""))


def test_leaving_voids_the_suspicions_of_the_same_incarnation() -> None:
    here, gone = record("b", 1, ACTIVE, 1), record("b", 1, LEFT, 1)
    batch = [record("a", 1, ACTIVE, 1), here, suspicion("a", "b", 1), gone]
    late = make_table()
    for signed in [batch[0], here, gone, batch[2]]:
        late.merge(encode_batch([signed]))
    early = make_table()
    for signed in batch:
        early.merge(encode_batch([signed]))
    assert early.digest() == late.digest()
    assert not suspected(early)


@pytest.mark.thorough
@given(ours=statements, theirs=statements)
def test_two_requests_make_two_tables_equal(
    ours: list[SignedStatement], theirs: list[SignedStatement]
) -> None:
    client, server = make_table(*ours), make_table(*theirs)
    request: Sync | None = first_sync(SWARM, client, b"")
    num_requests = 0
    while request is not None:
        num_requests += 1
        server.merge(request.news)
        response = answer_sync(server, request)
        client.merge(response.news)
        if request.fingerprints is not None:
            break
        request = second_sync(SWARM, client, response)
    server.merge(client.delta_for(server.fingerprints()))
    assert client.digest() == server.digest()
    assert num_requests <= 2


def test_a_sync_of_equal_tables_takes_few_bytes() -> None:
    many = [record(f"peer{i}") for i in range(100)]
    one, other = make_table(*many), make_table(*many)
    request = first_sync(SWARM, one, b"")
    response = answer_sync(other, request)
    assert second_sync(SWARM, one, response) is None
    assert len(encode_member_message(request)) + len(encode_member_message(response)) < 120


def test_signatures_are_verified_once_and_only_for_new_statements() -> None:
    checked: list[str] = []

    def counting(peer: PeerId, message: bytes, signature: bytes) -> bool:
        checked.append(peer)
        return verify(peer, message, signature)

    known = MemberTable(SWARM, counting)
    batch = encode_batch([record("a", 2), record("b"), suspicion("b", "a", 2)])
    known.merge(batch)
    assert checked == ["a", "b", "b"]
    known.merge(batch)
    known.merge(encode_batch([record("a", 1), suspicion("b", "a", 1), suspicion("x", "a", 2)]))
    assert checked == ["a", "b", "b"]
    known.merge(encode_batch([record("a", incarnation) for incarnation in range(3, 500)]))
    assert checked == ["a", "b", "b", "a"], "only the newest record of one author is verified"


def test_many_new_peers_evict_no_known_one() -> None:
    known = make_table(record("a"), record("b"), suspicion("b", "a"))
    for start in range(0, MAX_MEMBERS + 200, 200):
        known.merge(encode_batch([record(f"sybil{start + i}") for i in range(200)]))
    assert len(known) == MAX_MEMBERS
    assert PeerId("a") in known
    assert known.witnesses(PeerId("a")) == ("b",)
    assert known.merge(encode_batch([record("a", 2)])).records == {"a": False}


def test_all_peers_keep_the_same_limited_number_of_witnesses() -> None:
    crowd = [record(name) for name in "abcdefgh"]
    suspicions = [suspicion(name, "a") for name in "bcdefgh"]
    one = make_table(*crowd, *suspicions)
    other = make_table(*crowd, *reversed(suspicions))
    assert one.witnesses(PeerId("a")) == tuple("bcdefgh"[:MAX_WITNESSES])
    assert one.digest() == other.digest()


def test_an_unknown_peer_cannot_be_a_witness() -> None:
    known = make_table(record("a"), suspicion("stranger", "a"))
    assert not known.is_suspected(PeerId("a"))


@pytest.mark.parametrize(
    "data",
    [
        b"\x00",
        b"\xc1",
        b"\x91" * 5000,
        msgspec.msgpack.encode([1]),
        msgspec.msgpack.encode([[b"", b""]]),
        msgspec.msgpack.encode([[b"x" * 5000, b""]]),
        msgspec.msgpack.encode([[b"", b""]] * (MAX_STATEMENTS + 1)),
        bytes(MAX_BATCH_BYTES + 1),
        encode_batch(
            [SignedStatement(suspicion("a", "b").statement, b"\x81" + suspicion("a", "b").raw, b"")]
        ),
    ],
)
def test_a_malformed_batch_is_refused(data: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        decode_batch(data, SWARM)


@pytest.mark.parametrize(
    "statement",
    [
        MemberRecord(VERSION, SWARM, "a", 0, ACTIVE, 1, ()),
        MemberRecord(VERSION, SWARM, "a", 1, 7, 1, ()),
        MemberRecord(2, SWARM, "a", 1, ACTIVE, 1, ()),
        MemberRecord(VERSION, SWARM, "", 1, ACTIVE, 1, ()),
        MemberRecord(VERSION, SWARM, "a" * 65, 1, ACTIVE, 1, ()),
        MemberRecord(VERSION, SWARM, "a", 1, ACTIVE, 1, ("http://a",)),
        MemberRecord(VERSION, SWARM, "a", 1, ACTIVE, 1, ("/" + "x" * 256,)),
        MemberRecord(VERSION, SWARM, "a", 1, ACTIVE, 1, ("/a",) * 17),
        MemberRecord(VERSION, SWARM, "a", 1 << 54, ACTIVE, 1, ()),
        Suspicion(VERSION, SWARM, "a", 1, "a"),
    ],
)
def test_statements_out_of_bounds_are_refused(statement: MemberRecord | Suspicion) -> None:
    with pytest.raises(RemoteProtocolError):
        decode_batch(encode_batch([sign_statement(statement, sign_as("a"))]), SWARM)


def test_a_non_canonical_encoding_is_refused() -> None:
    signed = record("a")
    longer = signed.raw.replace(b"\xa1a", b"\xd9\x01a", 1)  # str8 in place of fixstr
    assert longer != signed.raw
    with pytest.raises(RemoteProtocolError, match="canonical"):
        decode_batch(
            encode_batch([SignedStatement(signed.statement, longer, signed.signature)]), SWARM
        )


@given(data=st.binary(max_size=200))
def test_random_bytes_raise_remote_protocol_errors(data: bytes) -> None:
    for decode in (
        decode_member_request,
        decode_member_response,
        lambda noise: make_table().merge(noise),
    ):
        try:
            decode(data)
        except RemoteProtocolError:
            pass


def test_requests_and_responses_survive_encoding() -> None:
    for question in (
        Join(b"terms", b"", b""),
        Sync(SWARM, SWARM, None, b""),
        Sync(SWARM, SWARM, b"12345678", b"x"),
        Probe(SWARM, b""),
    ):
        assert decode_member_request(encode_member_message(question)) == question
    answer = Statements(SWARM, b"", b"news")
    assert decode_member_response(encode_member_message(answer)) == answer
    with pytest.raises(RemoteProtocolError):
        decode_member_request(encode_member_message(answer))


def test_fingerprints_of_a_wrong_length_are_refused() -> None:
    with pytest.raises(RemoteProtocolError, match="fingerprints"):
        make_table(record("a")).delta_for(b"123")


# --- test vectors ----------------------------------------------------------------------------


def test_the_vectors_of_the_specification() -> None:
    vectors = json.loads(VECTORS.read_text())
    swarm = bytes.fromhex(vectors["swarm"])
    assert SIGNING_CONTEXT.hex() == vectors["signing_context"]
    for vector in vectors["statements"]:
        raw, batch = bytes.fromhex(vector["raw"]), bytes.fromhex(vector["batch"])
        (signed,) = decode_batch(batch, swarm)
        assert signed.raw == raw
        assert msgspec.msgpack.decode(raw)[3:] == vector["fields"][3:]
        assert signed.author == vector["author"]
        assert signed.fingerprint.hex() == vector["fingerprint"]
        assert encode_batch([signed]) == batch
    known = MemberTable(swarm, lambda peer, message, signature: True)
    for vector in vectors["statements"]:
        known.merge(bytes.fromhex(vector["batch"]))
    assert known.digest().hex() == vectors["digest"]
    for vector in vectors["messages"]:
        body = bytes.fromhex(vector["body"])
        decode = decode_member_request if vector["kind"] == "question" else decode_member_response
        message = decode(body)
        assert type(message).__name__ == vector["name"]
        assert encode_member_message(message) == body

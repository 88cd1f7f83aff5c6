"""Every message can be encoded and decoded, and invalid data is refused."""

import os
import typing

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl_torrent.core.errors import LocalProtocolError, RemoteProtocolError
from p2pfl_torrent.core.transfer import messages as m
from tests.example_counts import scaled

hashes = st.binary(min_size=32, max_size=32)
numbers = st.integers(0, 0xFFFFFFFF)
rounds = st.integers(1, 0xFFFFFFFF)

control = st.one_of(
    st.builds(m.Hello, hashes, st.integers(0, 0xFFFFFFFF), st.booleans(), st.binary(max_size=99)),
    st.builds(m.Ping, numbers),
    st.builds(m.Pong, numbers),
    st.builds(
        m.Availability,
        st.lists(
            st.builds(m.HeldChunks, hashes, rounds, st.binary(max_size=9)), max_size=4
        ).map(tuple),
    ),
    st.builds(m.Have, hashes, st.lists(st.integers(0, 0xFFFF), max_size=9).map(tuple)),
    st.builds(m.GetManifest, hashes),
    st.builds(m.ManifestData, st.binary(max_size=200)),
    st.builds(m.NoManifest, hashes),
    st.builds(
        m.Request, numbers, hashes, st.integers(0, 0xFFFF), numbers, st.integers(1, 0xFFFF)
    ),
    st.builds(m.Received, rounds, rounds),
    st.builds(m.GetSeals, rounds, rounds),
    st.builds(m.Seals, st.binary(max_size=40), numbers),
    st.builds(m.Cancel, numbers),
    st.builds(m.StandingRequest, numbers),
    st.builds(m.UplinkReport, st.integers(1, m.MAX_UPLINK), st.integers(1, m.MAX_UPLINK), numbers),
    st.builds(
        m.Delivery,
        st.binary(max_size=200),
        st.integers(m.REQUEST_NUMBERS, 0xFFFFFFFF),
        st.lists(st.tuples(st.integers(0, 0xFFFF), rounds), max_size=9).map(tuple),
    ),
    st.builds(m.Reject, numbers, st.integers(0, 3)),
    st.builds(m.Refuse, st.integers(0, 3), st.text(max_size=20)),
)  # fmt: skip
pieces = st.builds(m.Piece, numbers, st.binary(min_size=1, max_size=99))


def frame(message: m.Message) -> bytes:
    head, payload = m.encode_message(message)
    return head + bytes(payload)


def parse(data: bytes) -> m.Message:
    """Decode one message, as a reader of a stream does."""
    head = data[: m.FRAME_HEADER.size]
    if len(head) < m.FRAME_HEADER.size:
        raise EOFError
    kind, size = m.parse_frame_header(head, m.MAX_CONTROL_FRAME)
    if len(data) != m.FRAME_HEADER.size + size:
        raise EOFError
    return m.decode_body(kind, data[m.FRAME_HEADER.size :])


@given(control | pieces)
def test_messages_are_decoded_as_they_were_encoded(message: m.Message) -> None:
    again = parse(frame(message))
    assert type(again) is type(message)
    assert again == message


def test_message_types_have_consecutive_numbers() -> None:
    kinds = typing.get_args(m.ControlMessage)
    tags = [kind.__struct_config__.tag for kind in kinds]
    assert tags == list(range(1, len(kinds) + 1))


@pytest.mark.thorough
@given(control | pieces, st.data())
@settings(max_examples=scaled(300))
def test_a_changed_byte_gives_another_valid_message_or_is_refused(
    message: m.Message, data: st.DataObject
) -> None:
    changed = bytearray(frame(message))
    offset = data.draw(st.integers(0, len(changed) - 1))
    changed[offset] ^= data.draw(st.integers(1, 255))
    try:
        other = parse(bytes(changed))
    except RemoteProtocolError, EOFError:
        return
    assert parse(frame(other)) == other


@given(st.binary(max_size=120), st.sampled_from([m.TYPE_CONTROL, m.TYPE_PIECE]))
def test_random_bytes_are_a_valid_message_or_refused(noise: bytes, kind: int) -> None:
    try:
        message = m.decode_body(kind, noise)
    except RemoteProtocolError:
        return
    assert parse(frame(message)) == message


@given(st.binary(max_size=120))
def test_random_bytes_on_an_availability_topic_are_refused(noise: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        m.decode_availability_gossip(noise)


def test_availability_can_be_gossiped() -> None:
    availability = m.Availability((m.HeldChunks(b"\1" * 32, 7, b"\x80"),))
    assert m.decode_availability_gossip(m.encode_availability_gossip(availability)) == availability
    with pytest.raises(RemoteProtocolError, match="Ping on an availability topic"):
        m.decode_availability_gossip(frame(m.Ping(1))[m.FRAME_HEADER.size :])


@pytest.mark.parametrize(
    ("size", "kind"),
    [
        (0, m.TYPE_CONTROL),
        (m.MAX_CONTROL_FRAME + 1, m.TYPE_CONTROL),
        (0xFFFFFFFF, m.TYPE_CONTROL),
        (m.PIECE_HEADER.size, m.TYPE_PIECE),
        (m.MAX_PIECE_FRAME + 1, m.TYPE_PIECE),
        (10, 2),
        (10, 255),
    ],
)
def test_a_frame_out_of_bounds_is_refused_by_its_header(size: int, kind: int) -> None:
    with pytest.raises(RemoteProtocolError):
        m.parse_frame_header(m.FRAME_HEADER.pack(size, kind), m.MAX_CONTROL_FRAME)


BODY = msgspec.msgpack.encode


@pytest.mark.parametrize(
    "body",
    [
        BODY([2]),  # a missing field
        BODY([2, -1]),
        BODY([2, 1 << 32]),
        BODY([2, 1.5]),
        BODY([2, "1"]),
        BODY([2, True]),
        BODY([99, 1]),
        BODY({"type": 2, "number": 1}),
        BODY([6, b"\0" * 31]),
        BODY([6, "0" * 32]),
        BODY([4, [[b"\0" * 32, 0, b""]]]),
        BODY([5, b"\0" * 32, [0] * (m.MAX_HAVE + 1)]),
        BODY([5, b"\0" * 32, [1 << 16]]),
        BODY([9, 1, b"\0" * 32, 0, 0, 0]),
        BODY([11, 1, 5]),
        BODY([12, 0, "x" * 65537]),
        b"\x92\x0c\xa1\xff",  # text that is not UTF-8
        b"\x93\x0c\x00\xa1\xff",
        b"\xdd\xff\xff\xff\xff",  # the header of a list with four thousand million elements
        b"\x92\x04\xdd\xff\xff\xff\xff",
        b"\x92\x07\xc6\xff\xff\xff\xff",
        b"\x91" * 100_000,  # nested lists
        BODY([2, 1]) + b"\0",
    ],
    ids=lambda body: body[:12].hex(),
)
def test_a_body_outside_the_schema_is_refused(body: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        m.decode_body(m.TYPE_CONTROL, body)


def test_additional_fields_of_later_versions_are_ignored() -> None:
    assert m.decode_body(m.TYPE_CONTROL, BODY([2, 1, "more", [1]])) == m.Ping(1)


@pytest.mark.parametrize("body", [b"", b"\0\0\0", b"\0\0\0\0"])
def test_a_piece_without_payload_is_refused(body: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        m.decode_body(m.TYPE_PIECE, body)


def test_the_payload_of_a_piece_is_not_copied() -> None:
    payload = bytearray(os.urandom(1000))
    _, sent = m.encode_message(m.Piece(5, payload))
    assert sent is payload
    body = bytearray(b"\0\0\0\5") + payload
    received = m.decode_body(m.TYPE_PIECE, body)
    assert isinstance(received, m.Piece)
    body[4] ^= 1
    assert received.data[0] == payload[0] ^ 1


@pytest.mark.parametrize("size", [0, m.MAX_REQUEST_BYTES + 1])
def test_sending_a_piece_out_of_bounds_raises(size: int) -> None:
    with pytest.raises(LocalProtocolError):
        m.encode_message(m.Piece(1, bytes(size)))


def test_the_largest_piece_fits_its_frame() -> None:
    data = frame(m.Piece(1, bytes(m.MAX_REQUEST_BYTES)))
    assert m.parse_frame_header(data[:5], 1) == (m.TYPE_PIECE, m.MAX_PIECE_FRAME)

"""Segments are put in order within the stream's window, whatever the sender does."""

import json
from pathlib import Path

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl_torrent.overlay.connection.encryptor import ProtocolError
from p2pfl_torrent.overlay.connection.segments import OFFSET
from p2pfl_torrent.overlay.connection.send_queue import RST, SEGMENT, SYN, WINDOW_UPDATE
from p2pfl_torrent.overlay.limits import INITIAL_WINDOW
from p2pfl_torrent.overlay.parallel.further_connection import FurtherConnection
from p2pfl_torrent.overlay.parallel.messages import JOIN, Wish, decode_join, decode_wish
from tests.example_counts import scaled
from tests.overlay.connection.test_yamux import NoSession, a_conn, data, feed, header

TEXT = bytes(range(200))

VECTORS = json.loads((Path(__file__).parents[2] / "vectors/parallel-connections.json").read_text())


def segment(offset, body, number=2):
    return header(SEGMENT, 0, number, OFFSET.size + len(body)) + OFFSET.pack(offset) + body


def connections():
    """Return a main connection with the stream 2, and a further one."""
    main = a_conn()
    main.accepts_segments = True
    feed(main, header(WINDOW_UPDATE, SYN, 2))
    return main, FurtherConnection(NoSession(), main, lambda segments: None)


async def test_the_vectors():
    token = bytes.fromhex(VECTORS["token"])
    wish = Wish(True, 8, frozenset({1, 7}), token)
    assert wish.encode().hex() == VECTORS["wish"]["bytes"]
    assert decode_wish(wish.encode()) == wish
    assert JOIN.pack(token, 3).hex() == VECTORS["join"]["bytes"]
    assert decode_join(JOIN.pack(token, 3)) == (token, 3)
    main, further = connections()
    feed(further, bytes.fromhex(VECTORS["segment"]["frame"]))
    feed(main, data(2, b"hello"))
    assert await main.streams[2].read() == b"helloworld"


@settings(max_examples=scaled(60))
@given(
    st.lists(st.tuples(st.integers(0, 199), st.integers(1, 60)), max_size=10).flatmap(
        lambda repeats: st.permutations([(k, 25) for k in range(0, 200, 25)] + repeats)
    )
)
def test_segments_in_any_order_and_with_repeats_give_the_stream(spans):
    async def check():
        main, further = connections()
        for number, (offset, size) in enumerate(spans):
            feed(further if number % 3 else main, segment(offset, TEXT[offset : offset + size]))
        assert await main.streams[2].read() == TEXT
        assert main._unread_bytes == 0
        assert main.streams[2].recv_window == INITIAL_WINDOW - len(TEXT)

    trio.run(check)


async def test_a_sender_that_withholds_a_segment_gets_no_credit_and_shows_no_progress():
    main, further = connections()
    stream = main.streams[2]
    received_on_main = main.num_received
    feed(further, *(segment(offset, bytes(1024)) for offset in range(1024, INITIAL_WINDOW, 1024)))
    assert (stream.receive_buffer.partial_bytes, stream.byte_count.down) == (0, 0)
    assert main.num_received == received_on_main
    assert INITIAL_WINDOW < main._budget.total_bytes < 2 * INITIAL_WINDOW
    with pytest.raises(ProtocolError, match="window allows"):
        feed(further, segment(INITIAL_WINDOW, b"x"))
    feed(main, header(WINDOW_UPDATE, RST, 2))
    assert main._budget.total_bytes == 0


@pytest.mark.parametrize(("size", "count"), [(1, 32_768), (INITIAL_WINDOW // 2, 4)])
async def test_tiny_or_repeated_early_segments_are_limited(size, count):
    _, further = connections()
    feed(further, segment(1, bytes(size)) * count)
    with pytest.raises(ProtocolError, match="too many segments"):
        feed(further, segment(1, bytes(size)))


@pytest.mark.parametrize(
    "frame",
    [
        segment(0, b""),
        header(SEGMENT, 0, 2, 1 << 20),
        header(WINDOW_UPDATE, 0, 0, 1),
        data(2, b"x"),
    ],
    ids=["no data", "too long", "nothing to acknowledge", "a data frame"],
)
async def test_other_frames_close_a_further_connection(frame):
    _, further = connections()
    with pytest.raises(ProtocolError):
        feed(further, frame)


async def test_a_segment_without_an_agreement_closes_the_connection():
    with pytest.raises(ProtocolError, match="not yamux"):
        feed(a_conn(), header(WINDOW_UPDATE, SYN, 2), segment(0, b"x"))

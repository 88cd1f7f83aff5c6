"""The piece protocol on a stream in memory: test vectors, and requests that must be refused."""

import json
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import pytest

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.round.patches import Patch, decode_patch, encode_patch
from p2pfl_torrent.core.transfer.checkpoint_pieces import PieceList, piece_offsets
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.peer.weights.shared_files import SharedFiles
from p2pfl_torrent.protocols import piece_protocol as protocol
from p2pfl_torrent.protocols.piece_protocol import (
    Chain,
    FileInfo,
    GetPieces,
    Offered,
    OpenFile,
    RateLimit,
)
from p2pfl_torrent.protocols.state_protocol import FRAMING
from p2pfl_torrent.store.patch_files import PatchFiles
from tests.protocols.test_state_protocol import HASH, KEPT, OTHER, SWARM, pair

VECTORS = json.loads((Path(__file__).parents[1] / "vectors" / "pieces.json").read_text("utf-8"))
AVERAGES = [b"first", b"", b"third"]
FILE = bytes.fromhex(VECTORS["patch"])
PATCH = Patch(HASH, KEPT, len(FILE))


@pytest.fixture
def source(tmp_path):
    """A member that has stored the patch of the vectors, and was then restarted."""
    PatchFiles(tmp_path).save(1, encode_patch(HASH, KEPT, AVERAGES))
    with closing(SharedFiles(1000, lambda _: None, PatchFiles(tmp_path), Random(0))) as files:
        yield files


async def receiving(*messages):
    """Return a stream on which these messages or bytes have arrived."""
    ours, theirs = pair()
    for each in messages:
        await (theirs.write(each) if isinstance(each, bytes) else FRAMING.send(theirs, each))
    return ours


@pytest.mark.parametrize("vector", VECTORS["streams"], ids=lambda vector: vector["name"])
async def test_the_vectors_of_the_specification(vector, source, autojump_clock):
    client, server = pair()
    await client.write(bytes.fromhex("".join(vector["requests"])))
    await client.close()
    with suppress(EdgeClosedError):
        await protocol.serve_pieces(server, SWARM, source, RateLimit())
    await server.close()
    expected = bytes.fromhex("".join(vector["responses"]))
    assert await client.read_exactly(len(expected)) == expected


@pytest.mark.parametrize(
    "second",
    [GetPieces((1,), b"\0", 1), GetPieces((), b"", 1), GetPieces((), b"\0", 257), Chain(())],
)
async def test_an_invalid_request_is_a_violation(second, source):
    stream = await receiving(OpenFile(SWARM, PATCH.file_id, False), second)
    with pytest.raises(RemoteProtocolError):
        await protocol.serve_pieces(stream, SWARM, source, RateLimit())


async def test_invalid_responses_are_not_used():
    request = OpenFile(SWARM, HASH, True)
    huge = await receiving(FileInfo(1 << 60, OTHER, True))
    assert await protocol.request_file(huge, request, 10) is None
    with pytest.raises(RemoteProtocolError, match="digest"):
        await protocol.request_file(await receiving(FileInfo(10, OTHER, True), HASH), request, 10)
    with pytest.raises(RemoteProtocolError):
        await protocol.read_offer(await receiving(Offered((1,))), PieceList(10, HASH))
    for results in ([], [OTHER], [OTHER, HASH, KEPT]):
        stream = await receiving(Chain(tuple((result, 100) for result in results)))
        assert await protocol.request_chain(stream, SWARM, HASH, KEPT) is None


def test_a_patch_must_have_its_exact_length():
    assert decode_patch(FILE, 3) == AVERAGES
    for wrong in (*(FILE[:end] for end in range(len(FILE))), FILE + b"\0"):
        with pytest.raises(RemoteProtocolError):
            decode_patch(wrong, 3)


@pytest.mark.parametrize(("size", "piece", "count"), VECTORS["cuts"])
def test_the_size_of_pieces(size, piece, count):
    assert (piece_offsets(size).step, len(piece_offsets(size))) == (piece, count)

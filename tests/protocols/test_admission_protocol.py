"""The admission protocol on a stream in memory: test vectors, limits and malformed messages."""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.credentials import holds_secret, prove_secret
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.revision import REVISION, other_revision
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.overlay.identity import verify
from p2pfl_torrent.peer.node.site_secret import Source, SwarmSecret
from p2pfl_torrent.protocols import admission_protocol as protocol
from p2pfl_torrent.protocols.admission_protocol import (
    MAX_NON_MEMBER_BYTES,
    AdmissionRequest,
    AdmissionResponse,
    Admitted,
    NotAdmitted,
    Present,
    Revoked,
    request_admission,
    serve_admission,
)
from tests.protocols.test_state_protocol import pair

VECTORS: dict[str, Any] = json.loads(
    (Path(__file__).parents[1] / "vectors" / "admission.json").read_text("utf-8")
)


class Handler:
    """Gives the same response to every peer."""

    local = PeerId("member")

    def __init__(self, knows: str = "") -> None:
        self.refusals: list[tuple[str, str]] = []
        self._knows = knows
        self.requests: list[AdmissionRequest] = []

    def report_refusal(self, peer: PeerId, reason: str) -> None:
        self.refusals.append((peer, reason))

    def is_allowed(self, peer: str) -> bool:
        return peer == self._knows

    def answer(self, request: AdmissionRequest, peer: PeerId) -> AdmissionResponse:
        self.requests.append(request)
        return Admitted(b"me", bytes(32))


async def test_a_request_gets_its_response() -> None:
    client, server = pair()
    handler = Handler()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve_admission, server, handler)
        answer = await request_admission(client, Present("digits", b"mine"))
    assert answer == Admitted(b"me", bytes(32), REVISION)
    assert handler.requests == [Present("digits", b"mine", REVISION)]


def framed(message: list[object]) -> bytes:
    body = msgspec.msgpack.encode(message)
    return len(body).to_bytes(4, "big") + body


@pytest.mark.parametrize("revision", [[], [REVISION + 1]], ids=["earlier", "later"])
async def test_a_peer_of_another_revision_is_refused_at_both_ends(revision: list[int]) -> None:
    client, server = pair()
    handler = Handler()
    await client.write(framed([1, "digits", b"mine", *revision]))
    await serve_admission(server, handler)
    assert (handler.requests, handler.refusals) == ([], [("client", other_revision("client"))])
    refusal = framed([3, other_revision("member"), b"", REVISION])
    assert await client.read_exactly(len(refusal)) == refusal

    client, server = pair()
    await server.write(framed([2, b"", bytes(32), *revision]))
    answer = await request_admission(client, Present("digits", b"mine"))
    assert answer == NotAdmitted(other_revision("member"), b"")


async def test_only_admitted_peers_may_send_long_messages() -> None:
    long = Revoked("digits", bytes(MAX_NON_MEMBER_BYTES), REVISION)
    for known in ("client", "another peer"):
        client, server = pair()
        handler = Handler(known)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(request_quietly, client, long)
            if known == "client":
                await serve_admission(server, handler)
            else:
                with pytest.raises(RemoteProtocolError, match="bytes about admission"):
                    await serve_admission(server, handler)
                await server.reset()
        assert handler.requests == ([long] if known == "client" else [])


async def request_quietly(stream: Any, request: AdmissionRequest) -> None:
    try:
        await request_admission(stream, request)
    except EdgeClosedError:
        pass


@pytest.mark.parametrize(
    "body", [b"", b"\xc1", b"\x91" * 500, b"\x93\x02\xa0\xa0", msgspec.msgpack.encode([1, "", b""])]
)
async def test_malformed_requests_are_blamed_on_the_sender(body: bytes) -> None:
    client, server = pair()
    await client.write(len(body).to_bytes(4, "big") + body)
    with pytest.raises(RemoteProtocolError) as fault:
        await serve_admission(server, Handler())
    assert fault.value.peer == "client"


@pytest.mark.parametrize("vector", VECTORS["messages"], ids=lambda vector: vector["name"])
def test_the_vectors_of_the_specification(vector: dict[str, str]) -> None:
    kind = getattr(protocol, vector["name"])
    body = bytes.fromhex(vector["body"])
    assert msgspec.msgpack.encode(msgspec.msgpack.decode(body, type=kind)) == body


def test_a_secret_gives_the_credential_of_the_specification_to_one_peer() -> None:
    vector = VECTORS["secret"]
    authority = SwarmSecret(vector["text"], Source.DRAWN).authority
    credential = prove_secret(vector["peer"], authority.sign)

    assert (authority.peer_id, credential.hex()) == (vector["authority"], vector["credential"])
    assert holds_secret(authority.peer_id, vector["peer"], credential, verify)
    assert not holds_secret(authority.peer_id, "another peer", credential, verify)
    assert not holds_secret(vector["peer"], vector["peer"], credential, verify)

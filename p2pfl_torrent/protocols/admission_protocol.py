"""The admission protocol: two peers exchange their credentials (docs/specs/admission.md).

It is the only protocol that members of a closed swarm use with peers that are not admitted. A
stream carries one request and its response. Each message has the sender's wire revision, which
this module adds and checks.
"""

from typing import Annotated, Protocol

import msgspec
import trio
from msgspec.structs import replace

from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.admission import MAX_REVOCATION_BYTES
from p2pfl_torrent.core.membership.credentials import MAX_CREDENTIAL_BYTES, SwarmName
from p2pfl_torrent.core.peers import MAX_PEER_ID, PeerId
from p2pfl_torrent.core.terms.revision import REVISION, Revision, other_revision
from p2pfl_torrent.core.transfer.manifest import Hash
from p2pfl_torrent.drivers.interfaces import ByteStream, EdgeClosedError
from p2pfl_torrent.protocols.framing import Framing

PROTOCOL_ID = "/p2pfl-torrent/admission/1.0.0"
UNNAMED = "-"
MAX_REASON = 1024  # characters: a sentence with two peer ids and the swarm's name
MAX_NON_MEMBER_BYTES = MAX_CREDENTIAL_BYTES + 1024  # bytes of a message from a non-member
MAX_MESSAGE = MAX_REVOCATION_BYTES + 1024  # bytes of any message
TIMEOUT = 20.0  # seconds for one message, which may have to wait for other data
_FRAMING = Framing("admission", MAX_MESSAGE, TIMEOUT)
_NON_MEMBER_FRAMING = Framing("admission", MAX_NON_MEMBER_BYTES, TIMEOUT)

Credential = Annotated[bytes, msgspec.Meta(max_length=MAX_CREDENTIAL_BYTES)]
Revocations = Annotated[bytes, msgspec.Meta(max_length=MAX_REVOCATION_BYTES)]


class Present(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Request to take part in a swarm, with the sender's credential.

    Attributes:
        swarm: its name; ``UNNAMED`` with a secret, since the receiver may be a stranger.
        authority: the PeerId of the key that the sender's secret seeds; empty if it has none.
    """

    swarm: SwarmName
    credential: Credential
    revision: Revision = 0
    authority: Annotated[str, msgspec.Meta(max_length=MAX_PEER_ID)] = ""


class Admitted(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Response to Present: the requesting peer is admitted, and here is the other's credential.

    Attributes:
        digest: of the revocations that the responding peer knows.
    """

    credential: Credential
    digest: Hash
    revision: Revision = 0


class NotAdmitted(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Response to any request: the requesting peer is not admitted.

    Attributes:
        reason: one sentence.
        proof: the revocation of the requesting peer's access, if there is one.
    """

    reason: Annotated[str, msgspec.Meta(max_length=MAX_REASON)]
    proof: Revocations
    revision: Revision = 0


class Revoked(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Revocations that the sender knows, as a request. As a response, those that it lacks."""

    swarm: SwarmName
    revocations: Revocations
    revision: Revision = 0


AdmissionRequest = Present | Revoked
AdmissionResponse = Admitted | NotAdmitted | Revoked

_decode_request = msgspec.msgpack.Decoder(prepared(AdmissionRequest)).decode
_decode_response = msgspec.msgpack.Decoder(prepared(AdmissionResponse)).decode


class AdmissionHandler(Protocol):
    """Answers admission requests.

    Attributes:
        local: the answering peer.
    """

    local: PeerId

    def report_refusal(self, peer: PeerId, reason: str) -> None:
        """Report to the user that a peer is not admitted."""
        ...

    def is_allowed(self, peer: str) -> bool:
        """Whether a peer is admitted and may therefore send long messages."""
        ...

    def answer(self, request: AdmissionRequest, peer: PeerId) -> AdmissionResponse:
        """Return the response without delay.

        Raises:
            RemoteProtocolError: the request breaks the protocol.
        """
        ...


async def serve_admission(stream: ByteStream, handler: AdmissionHandler) -> None:
    """Answer one request.

    Raises:
        RemoteProtocolError: the request is malformed or breaks the protocol.
        EdgeClosedError: the other peer closed the stream.
    """
    framing = _FRAMING if handler.is_allowed(stream.remote) else _NON_MEMBER_FRAMING
    request: AdmissionRequest = await framing.receive(stream, _decode_request)
    try:
        response = _answer(handler, request, stream.remote)
        await framing.send(stream, replace(response, revision=REVISION))
    except RemoteProtocolError as error:
        raise error.with_peer(stream.remote) from error
    await stream.close()


def _answer(
    handler: AdmissionHandler, request: AdmissionRequest, peer: PeerId
) -> AdmissionResponse:
    if request.revision == REVISION:
        return handler.answer(request, peer)
    handler.report_refusal(peer, other_revision(peer))
    return NotAdmitted(other_revision(handler.local), b"")


async def request_admission(stream: ByteStream, request: AdmissionRequest) -> AdmissionResponse:
    """Send a request and return its response; a refusal if the peer has another revision.

    Raises:
        RemoteProtocolError: the response is malformed.
        EdgeClosedError: the other peer closed the stream, or did not respond in time.
    """
    with trio.move_on_after(TIMEOUT):
        await _FRAMING.send(stream, replace(request, revision=REVISION))
        response: AdmissionResponse = await _FRAMING.receive(stream, _decode_response)
        if response.revision != REVISION:
            return NotAdmitted(other_revision(stream.remote), b"")
        return response
    raise EdgeClosedError(f"no response about admission within {TIMEOUT:g} s")

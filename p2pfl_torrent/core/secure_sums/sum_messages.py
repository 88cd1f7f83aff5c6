"""The requests and responses of secure sums, and their encoding (docs/specs/secure-sums.md)."""

from typing import Annotated

import msgspec

from p2pfl_torrent.core.decoding import decode_remote, prepared
from p2pfl_torrent.core.secure_sums.secret_sharing import SECRET_BYTES
from p2pfl_torrent.core.secure_sums.sum_group import MAX_SUM_MEMBERS

PROTOCOL_ID = "/p2pfl-torrent/secure-sums/1.0.0"
MAX_LISTS = 16  # in one request, which limits the signatures that it makes a member verify
SIGNATURE_BYTES = 64
MAX_BASE_BYTES = 65536  # the longest OpenRequest has 53 kB
MAX_BYTES_PER_CHUNK = 144  # a Deal has 137

Round = Annotated[int, msgspec.Meta(ge=1, lt=1 << 32)]
Chunk = Annotated[int, msgspec.Meta(ge=0, lt=1 << 16)]
Number = Annotated[int, msgspec.Meta(ge=0, lt=MAX_SUM_MEMBERS)]
Bits = Annotated[int, msgspec.Meta(ge=0, lt=1 << MAX_SUM_MEMBERS)]
Value = Annotated[bytes, msgspec.Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]
Signature = Annotated[bytes, msgspec.Meta(max_length=SIGNATURE_BYTES)]
_PER_MEMBER = msgspec.Meta(max_length=MAX_SUM_MEMBERS)
_PER_LIST = msgspec.Meta(max_length=MAX_LISTS)


class _Record(msgspec.Struct, frozen=True, array_like=True):
    pass


class ChunkDeal(_Record, frozen=True):
    """What a dealer gives one member for one chunk: two public values and two shares."""

    public_key: Value
    commitment: Value
    key_share: Value
    self_share: Value


class MaskStatement(_Record, frozen=True):
    """An owner's signed statement of the partners that it masked with in a round."""

    owner: Number
    partners: Bits
    signature: Signature


class OwnerList(_Record, frozen=True):
    """The owners whose sum of a chunk a lead wants to open."""

    chunk: Chunk
    owners: Bits


class Proof(_Record, frozen=True):
    """Members' signatures of the list of a chunk."""

    chunk: Chunk
    signatures: Annotated[tuple[tuple[Number, Signature], ...], _PER_MEMBER]


Revealed = Annotated[tuple[tuple[Number, Value], ...], _PER_MEMBER]
"""One share for each dealer: of its self mask if it is on the list, else of its key."""


class DealRequest(_Record, frozen=True, tag=1):
    """Requests a member's keys and this member's shares of its secrets.

    Attributes:
        session: the requester's public key of chunk 0, which differs after a restart.
    """

    round: Round
    session: Value


class Deal(_Record, frozen=True, tag=2):
    """The response to ``DealRequest``."""

    chunks: tuple[ChunkDeal, ...]


class Ready(_Record, frozen=True, tag=3):
    """Names the dealers whose deals the sender holds. It is both request and response."""

    round: Round
    dealers: Bits


class SignRequest(_Record, frozen=True, tag=4):
    """Requests signatures of lists. It carries the statements of all owners on them."""

    round: Round
    statements: Annotated[tuple[MaskStatement, ...], _PER_MEMBER]
    lists: Annotated[tuple[OwnerList, ...], _PER_LIST]


class Signatures(_Record, frozen=True, tag=5):
    """The response to ``SignRequest``: a signature for each list, empty if it was refused."""

    signatures: Annotated[tuple[Signature, ...], _PER_LIST]


class OpenRequest(_Record, frozen=True, tag=6):
    """Requests the shares for lists that enough members have signed."""

    round: Round
    proofs: Annotated[tuple[Proof, ...], _PER_LIST]


class Shares(_Record, frozen=True, tag=7):
    """The response to ``OpenRequest``: the shares for each proof, none if it was refused."""

    shares: Annotated[tuple[Revealed, ...], _PER_LIST]


class Unavailable(_Record, frozen=True, tag=8):
    """The response of a member without secrets for the round.

    Attributes:
        is_final: whether it will have none later, either.
    """

    is_final: bool


SumRequest = DealRequest | Ready | SignRequest | OpenRequest
SumResponse = Deal | Ready | Signatures | Shares | Unavailable

_request_decoder: msgspec.msgpack.Decoder[SumRequest] = msgspec.msgpack.Decoder(
    prepared(SumRequest)
)
_response_decoder: msgspec.msgpack.Decoder[SumResponse] = msgspec.msgpack.Decoder(
    prepared(SumResponse)
)


def max_sum_message(num_chunks: int) -> int:
    """Return the size limit of a message, in bytes."""
    return MAX_BASE_BYTES + MAX_BYTES_PER_CHUNK * num_chunks


def encode_sum_message(message: SumRequest | SumResponse) -> bytes:
    """Encode a request or a response."""
    return msgspec.msgpack.encode(message)


def decode_sum_request(data: bytes | bytearray) -> SumRequest:
    """Decode a request; RemoteProtocolError if it is malformed."""
    return decode_remote(_request_decoder.decode, data, "message about secure sums")


def decode_sum_response(data: bytes | bytearray) -> SumResponse:
    """Decode a response; RemoteProtocolError if it is malformed."""
    return decode_remote(_response_decoder.decode, data, "message about secure sums")

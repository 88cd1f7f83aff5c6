"""The requests and responses of sums of values, and their encoding (docs/specs/sums.md)."""

import math
from collections.abc import Sequence
from typing import Annotated

import msgspec

from p2pfl_torrent.core.decoding import decode_remote, prepared
from p2pfl_torrent.core.peers import MAX_PEER_ID, PeerId
from p2pfl_torrent.core.secure_sums.sum_group import MAX_SUM_MEMBERS
from p2pfl_torrent.core.secure_sums.sum_messages import Signature, Value
from p2pfl_torrent.core.value_sums.origins import Fingerprint, Hash
from p2pfl_torrent.core.value_sums.places import Place

PROTOCOL_ID = "/p2pfl-torrent/sums/1.0.0"
MAX_VALUES = 300_000  # in one sum: 2.4 MB, enough for the covariances of 512 features
MAX_NAMES = 256  # names in a sum
MAX_NAME = 64  # characters
MAX_DIMENSIONS = 8  # of an array
MAX_SHOWN = 32  # numbers that one member shows openly
MAX_OWNERS = 1024  # as many as a swarm can have members
MAX_MESSAGE = 10 << 20  # bytes; masked values have 7.2 MB

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_NAME)]
_Peer = Annotated[PeerId, msgspec.Meta(max_length=MAX_PEER_ID)]
_Size = Annotated[int, msgspec.Meta(ge=0, le=MAX_VALUES)]
_Shown = Annotated[dict[_Name, float], msgspec.Meta(max_length=MAX_SHOWN)]
_PER_OWNER = msgspec.Meta(max_length=MAX_OWNERS)
_PER_MASKED_OWNER = msgspec.Meta(max_length=MAX_SUM_MEMBERS)


class _Record(msgspec.Struct, frozen=True, array_like=True):
    pass


class Field(_Record, frozen=True):
    """One named array of a sum.

    Attributes:
        is_whole: whether its values are integers.
        labels: a hash of the labels of its rows and columns; empty if it has none.
    """

    name: _Name
    shape: Annotated[tuple[_Size, ...], msgspec.Meta(max_length=MAX_DIMENSIONS)]
    is_whole: bool
    labels: Hash = b""

    def __post_init__(self) -> None:
        if math.prod(filter(None, self.shape)) > MAX_VALUES:
            raise ValueError("too many values")

    @property
    def size(self) -> int:
        """The number of values."""
        return math.prod(self.shape)


Fields = Annotated[tuple[Field, ...], msgspec.Meta(max_length=MAX_NAMES)]
Shapes = tuple[tuple[str, tuple[int, ...]], ...]
"""The names and shapes of fields, which must be equal at all owners."""


def shapes_of(fields: Sequence[Field]) -> Shapes:
    """Return the names and shapes."""
    return tuple((field.name, field.shape) for field in fields)


def count_values(fields: Sequence[Field]) -> int:
    """Return the number of values in all fields."""
    return sum(field.size for field in fields)


def _check_fields(fields: Sequence[Field]) -> None:
    names = [field.name for field in fields]
    if names != sorted(set(names)) or count_values(fields) > MAX_VALUES:
        raise ValueError("unsorted names, or too many values")


class Key(_Record, frozen=True):
    """An owner's public key for the masks of one call, and its signature of that."""

    owner: _Peer
    public_key: Value
    signature: Signature


class Offer(_Record, frozen=True, tag=1):
    """Announces that the sender waits in a sum. It is both request and response.

    Attributes:
        shown: the numbers that the sender shows to all.
        key: None without secure sums, or without fields.
        bound_to: the owners of the only sum that the sender may help to unmask; empty for any.
    """

    place: Place
    fields: Fields
    shown: _Shown
    key: Key | None = None
    bound_to: Annotated[tuple[_Peer, ...], _PER_MASKED_OWNER] = ()
    fingerprint: Fingerprint = Fingerprint()

    def __post_init__(self) -> None:
        _check_fields(self.fields)


class Collect(_Record, frozen=True, tag=2):
    """A lead's request for values. Under secure sums, it has the keys of all owners, sorted."""

    place: Place
    keys: Annotated[tuple[Key, ...], _PER_MASKED_OWNER] = ()


class Values(_Record, frozen=True, tag=3):
    """The response to ``Collect``.

    Attributes:
        data: float64 values or, under secure sums, masked words.
        commitment: by which the lead recognises the secret of the self mask.
        shares: of that secret, each encrypted for one of the owners.
    """

    data: bytes
    commitment: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    shares: Annotated[tuple[Value, ...], _PER_MASKED_OWNER] = ()


class Unmask(_Record, frozen=True, tag=4):
    """A lead's request for what decrypts a member's shares; ``keys`` as in its ``Collect``."""

    place: Place
    keys: Annotated[tuple[Key, ...], _PER_MASKED_OWNER]


class Pads(_Record, frozen=True, tag=5):
    """The response to ``Unmask``: for each owner, the pad of the sender's share."""

    pads: Annotated[tuple[Value, ...], _PER_MASKED_OWNER]


class Result(_Record, frozen=True, tag=6):
    """A finished sum: the response of any member that has it, and the lead's last request.

    Attributes:
        is_failed: whether there is no sum. ``owners`` are then those that had these fields.
        data: each field's values, as int64 or float64.
        owners: whose values it contains, sorted.
        absent: the number of expected members that did not take part.
        odd: the members that had other names, shapes or labels.
        odd_fields: those of the first of them.
        calls: the fingerprint of each member that has made this call, with or without values.
    """

    place: Place
    is_failed: bool
    fields: Fields
    data: bytes
    owners: Annotated[tuple[_Peer, ...], _PER_OWNER]
    shown: Annotated[dict[_Peer, _Shown], _PER_OWNER]
    absent: Annotated[int, msgspec.Meta(ge=0, le=MAX_OWNERS)] = 0
    odd: Annotated[tuple[_Peer, ...], _PER_OWNER] = ()
    odd_fields: Fields = ()
    calls: Annotated[dict[_Peer, Fingerprint], _PER_OWNER] = msgspec.field(default_factory=dict)

    def __post_init__(self) -> None:
        _check_fields(self.fields)
        if len(self.data) != (0 if self.is_failed else 8 * count_values(self.fields)):
            raise ValueError("data that does not fit the fields")


class Declined(_Record, frozen=True, tag=7):
    """The response of a member that does not wait in this sum, or refuses the request.

    Attributes:
        is_final: whether its program has passed the place, or it has the result now.
    """

    is_final: bool


Request = Offer | Collect | Unmask | Result
Response = Offer | Values | Pads | Result | Declined

_requests: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(prepared(Request))
_responses: msgspec.msgpack.Decoder[Response] = msgspec.msgpack.Decoder(prepared(Response))


def encode(message: Request | Response) -> bytes:
    """Encode a request or a response."""
    return msgspec.msgpack.encode(message)


def decode_request(data: bytes) -> Request:
    """Decode a request; RemoteProtocolError if it is malformed."""
    return decode_remote(_requests.decode, data, "message about a sum")


def decode_response(data: bytes) -> Response:
    """Decode a response; RemoteProtocolError if it is malformed."""
    return decode_remote(_responses.decode, data, "message about a sum")

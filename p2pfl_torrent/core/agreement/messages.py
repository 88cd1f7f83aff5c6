"""The requests and responses of an agreement, its result, and their encoding."""

import hashlib
from typing import Annotated

import msgspec
import numpy as np

from p2pfl_torrent.core.decoding import decode_remote, prepared
from p2pfl_torrent.core.peers import MAX_PEER_ID, PeerId
from p2pfl_torrent.core.secure_sums.sum_group import MAX_SUM_MEMBERS
from p2pfl_torrent.core.value_sums.messages import (
    MAX_OWNERS,
    Fields,
    Key,
    Pads,
    Values,
    count_values,
)

PROTOCOL_ID = "/p2pfl-torrent/agreement/1.0.0"
MAX_LISTS = 256  # of names: one for each categorical column of a wide table
MAX_NAMES = 500_000  # in all lists together: twice the largest usual vocabulary
MAX_NAME_BYTES = 8_000_000  # of all lists together
MAX_COLUMNS = 30_000  # enough for one column per human gene
MAX_COLUMN_BYTES = 2_000_000  # of the columns' names
MAX_SIMILAR = 8  # pairs of names that differ only in case or spaces; a warning shows no more
MAX_HINTS = 16  # sites whose addresses one response passes on
MAX_ADDRESSES = 16  # of one site
MAX_REASON = 1000  # characters
MAX_SHORT = 256 << 10  # bytes of a request, or of the response to Ask
MAX_LONG = 16 << 20  # bytes of another response; masked values have up to 14.4 MB
STATISTICS = 8  # numbers for each column in a result

Name = int | float | str
Column = int | str
Names = Annotated[
    dict[str, Annotated[tuple[Name, ...], msgspec.Meta(max_length=MAX_NAMES)]],
    msgspec.Meta(max_length=MAX_LISTS),
]
_Peer = Annotated[PeerId, msgspec.Meta(max_length=MAX_PEER_ID)]
_Token = Annotated[bytes, msgspec.Meta(max_length=32)]
_Keys = Annotated[tuple[Key, ...], msgspec.Meta(max_length=MAX_SUM_MEMBERS)]
_Addresses = Annotated[
    tuple[Annotated[str, msgspec.Meta(max_length=512)], ...], msgspec.Meta(max_length=MAX_ADDRESSES)
]


class _Record(msgspec.Struct, frozen=True, array_like=True):
    pass


class Form(_Record, frozen=True):
    """What a call is about. It must be the same at all sites, apart from the columns' order.

    Attributes:
        lists: the keys of ``names``, sorted.
        fields: of ``sums``.
        columns: the table's numeric columns, without the label.
    """

    lists: Annotated[tuple[str, ...], msgspec.Meta(max_length=MAX_LISTS)]
    fields: Fields
    columns: Annotated[tuple[Column, ...], msgspec.Meta(max_length=MAX_COLUMNS)]
    label: Column | None

    def __post_init__(self) -> None:
        names = [field.name for field in self.fields]
        if names != sorted(set(names)) or len(set(self.columns)) < len(self.columns):
            raise ValueError("unsorted sums, or a repeated column")


class Result(_Record, frozen=True, tag=20):
    """A finished agreement: the response to ``Fetch``.

    Attributes:
        salt: keeps those who see the result's hash from guessing its contents.
        sums: as the data of a sum's result.
        statistics: float64 rows, see ``table.Statistics``, with the columns in sorted order.
        similar: a list's key with two of its names that differ only in case or spaces. If they
            differ more, a site shares no name of that list; only the first name is that site's.
        owners: the sites whose input it contains, each with ``Offer.fingerprint``.
    """

    salt: _Token
    form: Form
    names: Names
    sums: bytes
    statistics: bytes
    similar: Annotated[tuple[tuple[str, Name, Name], ...], msgspec.Meta(max_length=MAX_SIMILAR)]
    owners: Annotated[dict[_Peer, _Token], msgspec.Meta(max_length=MAX_OWNERS)]

    def __post_init__(self) -> None:
        sizes = 8 * count_values(self.form.fields), 8 * STATISTICS * len(self.form.columns)
        has_lists = tuple(self.names) == self.form.lists
        if not has_lists or (len(self.sums), len(self.statistics)) != sizes:
            raise ValueError("data that does not fit the form")
        if not np.isfinite(np.frombuffer(self.statistics, "<f8")).all():
            raise ValueError("statistics that are not finite")

    @property
    def digest(self) -> str:
        """The hash that enters the terms of the run."""
        return hashlib.sha256(encode(self)).hexdigest()[:32]


class Status(_Record, frozen=True):
    """How far a site is. It is *ready* if it has reached as many sites as are expected."""

    is_ready: bool
    is_collecting: bool
    has_result: bool


class Ask(_Record, frozen=True, tag=10):
    """Announces the sender's status, and requests that of the receiver."""

    status: Status
    addresses: _Addresses


class Present(_Record, frozen=True, tag=11):
    """The response to ``Ask``, with the addresses of some other sites."""

    status: Status
    others: Annotated[dict[_Peer, _Addresses], msgspec.Meta(max_length=MAX_HINTS)]


class Begin(_Record, frozen=True, tag=12):
    """A lead's request for an offer. A site that sends one follows no other lead."""


class Offer(_Record, frozen=True, tag=13):
    """The response to ``Begin``.

    Attributes:
        expected: the number of sites that the sender waits for.
        masks: a hash of its settings for secure sums; empty without them.
        bound_to: the owners of the only sum that it may help to unmask; empty for any.
        fingerprint: by which only the sender can recognise its input.
    """

    form: Form
    names: Names
    expected: int
    masks: _Token
    key: Key | None
    bound_to: Annotated[tuple[_Peer, ...], msgspec.Meta(max_length=MAX_SUM_MEMBERS)]
    fingerprint: _Token

    def __post_init__(self) -> None:
        if tuple(self.names) != self.form.lists or bool(self.masks) != (self.key is not None):
            raise ValueError("names that do not fit the form, or masks without a key")


class Collect(_Record, frozen=True, tag=14):
    """A lead's request for ``Values``. With secure sums, it has the keys of all owners, sorted."""

    keys: _Keys


class Unmask(_Record, frozen=True, tag=15):
    """A lead's request for ``Pads``."""

    keys: _Keys


class Abort(_Record, frozen=True, tag=16):
    """A lead's notice that the offers do not fit together."""

    reason: Annotated[str, msgspec.Meta(max_length=MAX_REASON)]


class Fetch(_Record, frozen=True, tag=17):
    """A request for the result."""


class Declined(_Record, frozen=True, tag=18):
    """The response of a site that has no other one."""


Request = Ask | Begin | Collect | Unmask | Abort | Fetch
Response = Present | Offer | Values | Pads | Result | Declined

_requests: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(prepared(Request))
_responses: msgspec.msgpack.Decoder[Response] = msgspec.msgpack.Decoder(prepared(Response))


def encode(message: object) -> bytes:
    """Encode a message, or a part of one."""
    return msgspec.msgpack.encode(message)


def decode_request(data: bytes) -> Request:
    """Decode a request; RemoteProtocolError if it is malformed."""
    return decode_remote(_requests.decode, data, "message about an agreement")


def decode_response(data: bytes) -> Response:
    """Decode a response; RemoteProtocolError if it is malformed."""
    return decode_remote(_responses.decode, data, "message about an agreement")

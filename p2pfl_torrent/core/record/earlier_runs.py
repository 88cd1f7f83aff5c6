"""The records of the runs whose model a run continues. Each genesis names the one before it."""

import hashlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.record.entries import SignedEntry
from p2pfl_torrent.core.terms.genesis import Genesis, PreviousRun, decode_genesis

PROTOCOL_ID = "/p2pfl-torrent/earlier-runs/1.0.0"
PART_BYTES = 1 << 18  # of a record in one response
RESPONSE_START = b"\x00"  # precedes the part, since a message cannot be empty
MAX_MESSAGE = len(RESPONSE_START) + PART_BYTES
"""Bytes of a response with a part of an earlier run's record."""
MAX_CHAIN_BYTES = 64 << 20  # of all earlier records: 100 sites sign 18 MB in 1,000 rounds
_DIGEST_BYTES, _OFFSET_BYTES = 32, 4


class _Encoded(msgspec.Struct, frozen=True, array_like=True):
    genesis: bytes
    entries: tuple[SignedEntry, ...]


@dataclass(frozen=True, slots=True)
class EarlierRecord:
    """The record of an earlier run. Its signatures have not been checked.

    Attributes:
        link: how the genesis of the following run names it.
        data: its encoding.
    """

    link: PreviousRun
    data: bytes
    genesis: Genesis
    entries: tuple[SignedEntry, ...]


def digest_of(data: bytes) -> str:
    """Return ``PreviousRun.record`` for an encoded record."""
    return hashlib.sha256(data).hexdigest()


def close_record(
    genesis: Genesis, entries: Iterable[SignedEntry], round: int, model_hash: bytes
) -> tuple[PreviousRun, bytes]:
    """Return the link and the encoded record for a run that continues the model of a round."""
    data = msgspec.msgpack.encode(_Encoded(genesis.encode(), tuple(entries)))
    return PreviousRun(genesis.run_number, round, model_hash.hex(), digest_of(data)), data


def follow_chain(
    link: PreviousRun | None, find: Callable[[str], bytes | None]
) -> Iterator[EarlierRecord]:
    """Yield the earlier records, the latest first, until one is missing or malformed.

    Args:
        find: returns what is stored under a digest.
    """
    while link is not None and (data := find(link.record)) and digest_of(data) == link.record:
        try:
            encoded = msgspec.msgpack.decode(data, type=prepared(_Encoded))
            genesis = decode_genesis(encoded.genesis)
        except (RemoteProtocolError, *MALFORMED):
            return
        if genesis.run_number != link.number:
            return
        yield EarlierRecord(link, data, genesis, encoded.entries)
        link = genesis.previous


def encode_request(digest: str, offset: int) -> bytes:
    """Return the request for the part of a record that begins at an offset."""
    return bytes.fromhex(digest) + offset.to_bytes(_OFFSET_BYTES, "big")


def decode_request(data: bytes) -> tuple[str, int]:
    """Return the digest and the offset; RemoteProtocolError if the request is malformed."""
    if len(data) != _DIGEST_BYTES + _OFFSET_BYTES:
        raise RemoteProtocolError("a malformed request for an earlier record")
    return data[:_DIGEST_BYTES].hex(), int.from_bytes(data[_DIGEST_BYTES:], "big")

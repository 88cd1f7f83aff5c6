"""The seals that a peer needs after a restart: the last that it has signed, and has merged."""

from contextlib import suppress
from pathlib import Path

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.exchange.exchange_events import CloseRound
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.system.files import read_file

OWN_SEAL_FILE = "signed.seal"


class Finished(msgspec.Struct, omit_defaults=True):
    """What the database keeps of a finished round. It is empty if the model was downloaded.

    Attributes:
        members: the number of live members.
        seal: encoded; empty in modes without seals.
    """

    members: int = 0
    seal: bytes = b""


def encode_finished(close: CloseRound | None) -> bytes:
    """Return what to keep of a round; ``close`` is None if nothing was merged."""
    if close is None:
        return msgspec.json.encode(Finished())
    return msgspec.json.encode(Finished(close.members, close.seal.wire if close.seal else b""))


def encode_taken(seal: bytes) -> bytes:
    """Return what to keep of a round whose result was downloaded, given its encoded seal."""
    return msgspec.json.encode(Finished(seal=seal))


def decode_finished(data: bytes) -> Finished:
    """Return what was kept of a round; nothing if it is damaged."""
    with suppress(*MALFORMED):
        return msgspec.json.decode(data, type=prepared(Finished))
    return Finished()


def save_own_seal(state_dir: Path, wire: bytes) -> None:
    """Save the seal that this peer has signed; StoreError if the disk is full or fails."""
    replace_file(state_dir / OWN_SEAL_FILE, [wire])


def load_own_seal(state_dir: Path) -> bytes:
    """Load that seal; empty if there is none. Its signature shows whether it is damaged."""
    with suppress(OSError):
        return read_file(state_dir / OWN_SEAL_FILE)
    return b""

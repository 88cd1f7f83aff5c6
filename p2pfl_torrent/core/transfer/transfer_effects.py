"""What the objects of this package want their caller to do, as no module in the core does I/O."""

import msgspec

from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.messages import Message
from p2pfl_torrent.core.user_events import PeerEvent


class ToHolder(msgspec.Struct, frozen=True):
    """Send a request on this peer's stream to a holder."""

    peer: PeerId
    message: Message


class ToFetcher(msgspec.Struct, frozen=True):
    """Send an answer or announcement on a fetcher's stream to this peer."""

    peer: PeerId
    message: Message


class PublishManifest(msgspec.Struct, frozen=True):
    """Gossip an encoded manifest, or only its header if the manifest is too long."""

    data: bytes


class PublishAvailability(msgspec.Struct, frozen=True):
    """Gossip an encoded Availability on this peer's own topic."""

    data: bytes


class StoreManifest(msgspec.Struct, frozen=True):
    """Store a manifest."""

    manifest: Manifest


class StoreBlocks(msgspec.Struct, frozen=True):
    """Write verified blocks at an offset within a chunk's file."""

    update: UpdateId
    chunk: int
    offset: int
    data: bytes | bytearray | memoryview


class StoreComplete(msgspec.Struct, frozen=True):
    """Record that a chunk is complete.

    Attributes:
        source: the peer that sent its last block.
    """

    update: UpdateId
    chunk: int
    source: PeerId


class Drop(msgspec.Struct, frozen=True):
    """Disconnect from a peer that violated the protocol, and refuse it for some seconds."""

    peer: PeerId
    reason: str
    seconds: float


class ReportEvent(msgspec.Struct, frozen=True):
    """Report an event to the user."""

    event: PeerEvent


class LogDecision(msgspec.Struct, frozen=True):
    """Log a decision and its reason at debug level, for maintainers."""

    text: str


TransferEffect = (
    ToHolder
    | ToFetcher
    | PublishManifest
    | PublishAvailability
    | StoreManifest
    | StoreBlocks
    | StoreComplete
    | Drop
    | ReportEvent
    | LogDecision
)

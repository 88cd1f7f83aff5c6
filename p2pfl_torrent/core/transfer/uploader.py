"""Answers the requests of fetchers."""

from collections.abc import Iterable, Sequence

import msgspec

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.announcer import held_chunks
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.messages import (
    MAX_DELIVERED_PIECES,
    MAX_REQUEST_BYTES,
    REJECT_BUSY,
    REJECT_CANCELLED,
    REJECT_GONE,
    REJECT_MISSING,
    REJECT_TRY_OTHERS,
    REQUEST_NUMBERS,
    Availability,
    Cancel,
    Delivery,
    GetManifest,
    ManifestData,
    Message,
    NoManifest,
    Ping,
    Pong,
    Reject,
    Request,
    StandingRequest,
)
from p2pfl_torrent.core.transfer.standing_requests import chunks_to_deliver, split_into_pieces
from p2pfl_torrent.core.transfer.transfer_effects import ToFetcher, TransferEffect
from p2pfl_torrent.core.transfer.update_registry import UpdateRegistry
from p2pfl_torrent.core.transfer.upload_queue import UploadQueue


class Upload(msgspec.Struct, frozen=True):
    """A piece to read from the store and send, in answer to one request."""

    peer: PeerId
    number: int
    update: UpdateId
    chunk: int
    offset: int
    size: int


class Uploader:
    """The uploading side of the chunk exchange.

    Attributes:
        untimed: for each fetcher, the bytes sent to it that no Received has covered.
    """

    def __init__(self, registry: UpdateRegistry, uploads: UploadQueue, block_size: int) -> None:
        self._registry = registry
        self._uploads = uploads
        self._block_size = block_size
        self.fetchers: set[PeerId] = set()
        self.bytes_uploaded = 0
        self.untimed: dict[PeerId, int] = {}
        self._standing: dict[PeerId, int] = {}  # the bytes that each standing request asks for
        self._next_number = REQUEST_NUMBERS  # of a delivered piece

    def start_super_seeding(
        self, manifest: Manifest, chunks: Iterable[int], now: float, *, has_stripes: bool
    ) -> None:
        """Begin to super-seed these chunks of this peer's new update, which no other peer has."""
        size = manifest.header.payload_bytes
        self._uploads.start_super_seeding(
            manifest.update, chunks, size, now, has_stripes=has_stripes
        )

    @property
    def narrow_seconds(self) -> float:
        """As ``UploadQueue.narrow_seconds``."""
        return self._uploads.narrow_seconds

    def set_narrow(self, seconds: float) -> None:
        """As ``UploadQueue.set_narrow``."""
        self._uploads.set_narrow(seconds)

    def needs_receipt(self, peer: PeerId, nbytes: int) -> bool:
        """As ``UploadQueue.needs_receipt``."""
        return self._uploads.needs_receipt(peer, nbytes)

    def record_receipt(self, peer: PeerId, nbytes: int, seconds: float) -> None:
        """As ``UploadQueue.record_receipt``."""
        self._uploads.record_receipt(peer, nbytes, seconds)

    def add_fetcher(self, peer: PeerId) -> None:
        """Add a fetcher that connected."""
        self.remove_fetcher(peer)  # requests on the stream that this one replaces are void
        self.fetchers.add(peer)

    def remove_fetcher(self, peer: PeerId) -> None:
        """Remove a fetcher that disconnected, with its requests."""
        self.fetchers.discard(peer)
        self._standing.pop(peer, None)
        self.untimed.pop(peer, None)
        self._uploads.remove_peer(peer)

    def handle_message(self, peer: PeerId, message: Message, now: float) -> list[TransferEffect]:
        """Handle a message from a fetcher.

        Raises:
            RemoteProtocolError: the message is not a valid request.
        """
        if isinstance(message, Request):
            return self._requested(peer, message, now)
        if isinstance(message, Cancel):
            if self._uploads.cancel(peer, message.number):
                return [ToFetcher(peer, Reject(message.number, REJECT_CANCELLED))]
            return []  # the piece is being sent, or the request was answered before
        if isinstance(message, Ping):
            return [ToFetcher(peer, Pong(message.number))]
        if isinstance(message, StandingRequest):
            self._standing[peer] = message.max_bytes
            return []
        if isinstance(message, GetManifest):
            known = self._registry.get(UpdateId(message.update))
            if known is None:
                return [ToFetcher(peer, NoManifest(message.update))]
            held = ToFetcher(peer, Availability((held_chunks(known),)))
            return [held, ToFetcher(peer, ManifestData(known.manifest.encode()))]
        raise RemoteProtocolError(f"{type(message).__name__} on a stream for questions", peer)

    def _requested(self, peer: PeerId, request: Request, now: float) -> list[TransferEffect]:
        known = self._registry.get(UpdateId(request.update))
        if known is None or not known.has_files:
            return [ToFetcher(peer, Reject(request.number, REJECT_GONE))]
        entries = known.manifest.entries
        if (
            request.chunk >= len(entries)
            or request.block + request.count > entries[request.chunk].num_blocks
            or request.count * self._block_size > max(MAX_REQUEST_BYTES, self._block_size)
        ):
            raise RemoteProtocolError("request outside the chunk or above the bound", peer)
        if request.chunk not in known.held:
            return [ToFetcher(peer, Reject(request.number, REJECT_MISSING))]
        if self._uploads.is_queued(peer, request.number):
            raise RemoteProtocolError(f"request {request.number} while it is open", peer)
        if self._uploads.should_defer(peer, request, now):
            return [ToFetcher(peer, Reject(request.number, REJECT_TRY_OTHERS))]
        if not self._uploads.add(peer, request, now):
            return [ToFetcher(peer, Reject(request.number, REJECT_BUSY))]
        return []

    def deliver(
        self, peer: PeerId, manifest: Manifest, share: Sequence[int], now: float
    ) -> Delivery | None:
        """Queue a fetcher's share of a new manifest; None if it has no standing request.

        Pieces that still wait for this fetcher count towards its limit, since the link to it may be
        slower than it has assumed. Beyond that limit, it gets only the manifest.
        """
        max_bytes = self._standing.get(peer)
        if not max_bytes:
            return None
        if queued := self._uploads.num_queued(peer):
            max_bytes -= queued * max(entry.size for entry in manifest.entries)
        if queued + len(share) > MAX_DELIVERED_PIECES:
            share = ()
        if self._next_number + MAX_DELIVERED_PIECES >= 2 * REQUEST_NUMBERS:
            self._next_number = REQUEST_NUMBERS
        chunks = chunks_to_deliver(manifest, share, max_bytes, self._block_size)
        delivery = Delivery(manifest.encode(), self._next_number, chunks)
        for chunk, block, count, _ in split_into_pieces(chunks, self._block_size):
            request = Request(self._next_number, manifest.update, chunk, block, count)
            self._uploads.add(peer, request, now)
            self._next_number += 1
        return delivery

    def next_upload(self, peer: PeerId, now: float) -> Upload | Reject | None:
        """The next answer to send to a fetcher; None if it has to wait."""
        request = self._uploads.next(peer, now)
        if request is None or isinstance(request, Reject):
            return request
        known = self._registry.get(UpdateId(request.update))
        if known is None or not known.has_files:  # deleted while the request waited
            self._uploads.finish_upload(peer, 0, now)
            return Reject(request.number, REJECT_GONE)
        offset, size = known.manifest.block_range(
            request.chunk, request.block, request.count, self._block_size
        )
        return Upload(peer, request.number, known.manifest.update, request.chunk, offset, size)

    def set_writing(self, peer: PeerId, busy: bool) -> None:
        """Set whether a fetcher's writer is busy. It gets no piece meanwhile."""
        if peer in self.fetchers:
            self._uploads.set_writing(peer, busy)

    def finish_upload(self, peer: PeerId, size: int, now: float) -> None:
        """Record that a piece of ``size`` bytes was handed to the transport."""
        self._uploads.finish_upload(peer, size, now)
        self.bytes_uploaded += size
        if peer in self.fetchers:
            self.untimed[peer] = self.untimed.get(peer, 0) + size

    def num_queued(self, peer: PeerId) -> int:
        """Number of requests of a fetcher that are waiting."""
        return self._uploads.num_queued(peer)

    def ready_fetchers(self, now: float) -> list[PeerId]:
        """The fetchers for which ``next_upload`` returns an answer now."""
        return self._uploads.ready_fetchers(now)

    def next_wakeup(self) -> float:
        """When a slow piece frees its slot; infinite for never."""
        return self._uploads.next_wakeup()

"""Standing requests: a fetcher asks once for its share of whatever a holder will sign.

Both sides know beforehand which chunks of a new manifest the fetcher needs from its signer. So the
signer sends a ``Delivery``, and both go on as if the fetcher had requested these chunks. That saves
an announcement, a request and a round trip. Slots, timeouts and cancelling work as for any request.
A peer that has received a small update in this way passes it on likewise.

A fetcher asks only for as many bytes as the holder sends in a short time. A larger share is
requested block by block, and so is whatever a delivery fails to bring.
"""

from collections.abc import Iterable, Sequence

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.messages import (
    MAX_DELIVERED_PIECES,
    MAX_REQUEST_BYTES,
    Delivery,
    StandingRequest,
)
from p2pfl_torrent.core.transfer.transfer_effects import ToHolder, TransferEffect

RENEWAL_FACTOR = 2  # by which the bytes to ask for must change; rates vary from round to round

PieceRange = tuple[int, int, int, int]
"""One piece of a delivery: its chunk, first block, number of blocks, and size in bytes."""


def split_into_pieces(chunks: Iterable[tuple[int, int]], block_size: int) -> list[PieceRange]:
    """Return the pieces in which chunks are delivered, given the index and size of each."""
    step = MAX_REQUEST_BYTES - MAX_REQUEST_BYTES % block_size
    return [
        (chunk, offset // block_size, -(-piece // block_size), piece)
        for chunk, size in chunks
        for offset in range(0, size, step)
        for piece in [min(step, size - offset)]
    ]


def chunks_to_deliver(
    manifest: Manifest, share: Sequence[int], max_bytes: int, block_size: int
) -> tuple[tuple[int, int], ...]:
    """Return the index and size of each chunk of a share; none if the share is too large."""
    chunks = tuple([(k, size) for k in share if (size := manifest.entries[k].size)])
    if sum([size for _, size in chunks]) > max_bytes:
        return ()
    return chunks if len(split_into_pieces(chunks, block_size)) <= MAX_DELIVERED_PIECES else ()


def check_against_manifest(peer: PeerId, delivery: Delivery, manifest: Manifest) -> None:
    """Raise RemoteProtocolError unless a peer delivers chunks of a manifest, each once."""
    entries, sizes = manifest.entries, dict(delivery.chunks)
    are_listed = all(k < len(entries) and entries[k].size == size for k, size in sizes.items())
    if not are_listed or len(sizes) < len(delivery.chunks):
        raise RemoteProtocolError("delivered chunks that the manifest does not list", peer)


class StandingRequests:
    """This peer's standing requests to its holders.

    Args:
        useful_bytes: the size of the largest share.
    """

    def __init__(self, useful_bytes: int) -> None:
        self._useful_bytes = min(useful_bytes, MAX_DELIVERED_PIECES * MAX_REQUEST_BYTES)
        self._asked: dict[PeerId, int] = {}  # bytes; for each holder that knows the message
        self._most: dict[PeerId, int] = {}  # a delivery may answer any earlier request

    def add_holder(self, peer: PeerId) -> None:
        """Add a holder that accepts standing requests."""
        self._asked[peer] = self._most[peer] = 0

    def remove_holder(self, peer: PeerId) -> None:
        """Remove a holder. Its standing request has ended with the stream."""
        self._asked.pop(peer, None)
        self._most.pop(peer, None)

    def renew(self, peer: PeerId, max_bytes: int) -> list[TransferEffect]:
        """Ask a holder for shares of up to ``max_bytes``, unless it was asked for about as much."""
        asked, max_bytes = self._asked.get(peer), min(max_bytes, self._useful_bytes)
        if asked is None or asked / RENEWAL_FACTOR <= max_bytes <= asked * RENEWAL_FACTOR:
            return []
        self._asked[peer], self._most[peer] = max_bytes, max(max_bytes, self._most[peer])
        return [ToHolder(peer, StandingRequest(max_bytes))]

    def check(self, peer: PeerId, delivery: Delivery) -> None:
        """Raise RemoteProtocolError unless a holder was asked for a delivery of this size."""
        most = self._most.get(peer)
        if not most or sum([size for _, size in delivery.chunks]) > most:
            raise RemoteProtocolError("delivered more than was requested", peer)

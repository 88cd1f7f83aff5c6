"""Requests the manifests that other peers have announced.

A peer can announce updates that do not exist. So the number of announcements and of open requests
is limited per peer, and a manifest that does not arrive soon is requested from another peer as well
(a hedged request). A dishonest peer cannot delay manifests that others announce too.
"""

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum, auto

from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.bitfield import Bitfield

MAX_OFFERS = 4096  # unknown updates announced by one peer: those of 1024 members in 4 rounds. Since
# a peer announces each chunk once, what exceeds this is unknown until it connects again
OFFERS_PER_CHUNK = 4  # if that gives more: the averages of a lead and a checker, in two rounds
MAX_OPEN_REQUESTS = 16  # to one peer; a manifest can have more than a megabyte
MANIFEST_TIMEOUT = 10.0  # seconds; many times what 3 KB take at 128 kbit/s behind a second of data
HEDGE_AFTER = (
    1.0  # seconds after which a manifest is requested from the next peer as well. Most arrive
)
# sooner, and a peer that announces first but never answers would otherwise delay every round


@dataclass(slots=True)
class ManifestOffer:
    """What one peer announced of an update whose manifest is not here.

    Attributes:
        merged_in: round into whose aggregate the peer merged the update; 0 if not merged yet.
        tried: the manifest was requested from this peer. Reset once all peers were tried.
    """

    chunks: Bitfield
    merged_in: int = 0
    tried: bool = False


class _State(Enum):
    """Where a request for a manifest stands.

    WAITING: for its round, or for a peer that announces it.
    QUEUED: until a peer that announced it has few enough open requests.
    REQUESTED: from a peer, less than HEDGE_AFTER seconds ago.
    SLOW: requested longer ago, and there is no other peer to ask.

    The end of a request leads back to WAITING, and from there at once to QUEUED if possible.
    """

    WAITING = auto()
    QUEUED = auto()
    REQUESTED = auto()
    SLOW = auto()


@dataclass(slots=True)
class _WantedManifest:
    """A manifest to request.

    Peers may announce a wrong round. It is certain only once the signed header is here.

    Attributes:
        due_round: the manifest is requested from this round on. The earliest round that a peer
            announced, or 0 if one announced none.
        latest_round: the manifest is dropped after this round. The latest round that a peer
            announced, or infinite if one announced none.
        has_header: the signed header is here, so the manifest exists.
        arrived_early: the manifest was here before its round, and is not requested until then.
        requested_from: the peer that was asked last, while its answer is awaited.
        num_queues: number of peers in whose queues the manifest is.
    """

    due_round: int
    latest_round: float
    offers: dict[PeerId, ManifestOffer] = field(default_factory=dict)
    has_header: bool = False
    arrived_early: bool = False
    state: _State = _State.WAITING
    requested_from: PeerId | None = None
    requested_at: float = 0.0
    num_queues: int = 0


class ManifestRequests:
    """The manifests to request, and from which peer next.

    A manifest that is due waits in the queue of each peer that announced it. So an event costs the
    same however many manifests are missing.
    """

    def __init__(self, num_chunks: int, max_offers: int = MAX_OFFERS) -> None:
        self._max_offers = max_offers
        self._num_chunks = num_chunks
        self._newest_round = 0
        self._prefetching = False
        self._manifests: dict[UpdateId, _WantedManifest] = {}
        self._num_offers: Counter[PeerId] = Counter()
        self._num_requested: Counter[PeerId] = Counter()
        self._requested: dict[UpdateId, None] = {}  # the oldest request first
        self._slow: dict[UpdateId, None] = {}  # requested longer than HEDGE_AFTER ago, oldest first
        self._queues: dict[PeerId, dict[UpdateId, None]] = {}

    def __len__(self) -> int:
        return len(self._manifests)

    def add_header(self, update: UpdateId, round: int) -> None:
        """Add a manifest whose signed header is here. There is one per owner and round."""
        manifest = self._manifests.setdefault(update, _WantedManifest(round, round))
        manifest.due_round = manifest.latest_round = round
        manifest.has_header = True
        self._update_queues(update, manifest)

    def defer_to_round(self, update: UpdateId, round: int) -> None:
        """Postpone an announced manifest that turned out to belong to a later round."""
        manifest = self._manifests.get(update)
        if manifest is not None:
            manifest.due_round = manifest.latest_round = round
            manifest.arrived_early = True
            _reset_tried(manifest)
            self._end_request(update, manifest)
            self._update_queues(update, manifest)

    def add_offer(
        self,
        peer: PeerId,
        update: UpdateId,
        round: int | None,
        chunks: Iterable[int],
        merged_in: int,
    ) -> None:
        """Add an announcement by a peer; ``round`` is None if it did not contain the round."""
        earliest, latest_round = (0, math.inf) if round is None else (round, round)
        manifest = self._manifests.get(update)
        offer = manifest.offers.get(peer) if manifest is not None else None
        if offer is None:
            if self._num_offers[peer] >= self._max_offers:
                return
            self._num_offers[peer] += 1
            manifest = self._manifests.setdefault(update, _WantedManifest(earliest, latest_round))
            offer = manifest.offers[peer] = ManifestOffer(Bitfield(self._num_chunks))
            if manifest.state is _State.SLOW:
                self._end_request(update, manifest)
            if manifest.state is _State.QUEUED:
                self._enqueue(peer, update, manifest)
        assert manifest is not None
        if not (manifest.has_header or manifest.arrived_early):
            manifest.due_round, manifest.latest_round = (
                min(manifest.due_round, earliest),
                max(manifest.latest_round, latest_round),
            )
        offer.merged_in = max(offer.merged_in, merged_in)
        offer.chunks.update(chunks)
        self._update_queues(update, manifest)

    def remove_offer(self, peer: PeerId, update: UpdateId) -> None:
        """Remove the announcement of a peer that does not have the manifest after all."""
        manifest = self._manifests.get(update)
        if manifest is None or manifest.offers.pop(peer, None) is None:
            return
        self._num_offers[peer] -= 1
        self._dequeue(peer, update, manifest)
        if manifest.requested_from == peer:
            self._end_request(update, manifest)
        if not manifest.offers and not manifest.has_header:
            del self._manifests[update]
        else:
            self._update_queues(update, manifest)

    def remove_peer(self, peer: PeerId) -> None:
        """Remove a peer that disconnected, and its announcements."""
        for update in [u for u, manifest in self._manifests.items() if peer in manifest.offers]:
            self.remove_offer(peer, update)
        for counts in (self._num_offers, self._num_requested, self._queues):
            counts.pop(peer, None)

    def pop(self, update: UpdateId) -> dict[PeerId, ManifestOffer]:
        """Remove a manifest that is here or no longer needed, and return its announcements."""
        manifest = self._manifests.pop(update, None)
        if manifest is None:
            return {}
        self._end_request(update, manifest)
        for peer in manifest.offers:
            self._num_offers[peer] -= 1
            self._dequeue(peer, update, manifest)
        return manifest.offers

    def remove_before(self, round: int) -> None:
        """Drop the manifests of rounds before this one.

        Those of unknown rounds are kept for one more round, because a Have that arrived just now
        may be about an update of the round that begins.
        """
        for update, manifest in list(self._manifests.items()):
            if manifest.latest_round == math.inf:
                manifest.latest_round = round
            elif manifest.latest_round < round:
                self.pop(update)

    def set_prefetching(self, on: bool) -> None:
        """Set whether to request manifests of later rounds too, to see how far the owners are."""
        if on != self._prefetching:
            self._prefetching = on
            for update, manifest in self._manifests.items():
                self._update_queues(update, manifest)

    def next_requests(self, now: float, newest: int) -> list[tuple[PeerId, UpdateId]]:
        """The (peer, update) pairs to request now, of rounds up to ``newest``."""
        if newest > self._newest_round:
            self._newest_round = newest
            for update, manifest in self._manifests.items():
                self._update_queues(update, manifest)
        self._hedge_slow_requests(now)
        requests: list[tuple[PeerId, UpdateId]] = []
        while True:
            free = [
                p
                for p, queue in self._queues.items()
                if queue and self._num_requested[p] < MAX_OPEN_REQUESTS
            ]
            if not free:
                return requests
            peer = min(free, key=lambda peer: (self._num_requested[peer], peer))
            update = next(iter(self._queues[peer]))
            manifest = self._manifests[update]
            for other in manifest.offers:
                self._dequeue(other, update, manifest)
            manifest.state = _State.REQUESTED
            manifest.requested_from, manifest.requested_at = peer, now
            manifest.offers[peer].tried = True
            self._requested[update] = None
            self._num_requested[peer] += 1
            requests.append((peer, update))

    def next_timeout(self) -> float:
        """When a request will be slow or has failed; infinite if none is open."""
        soonest = math.inf
        for update in self._requested:
            soonest = self._manifests[update].requested_at + HEDGE_AFTER
            break
        for update in self._slow:
            return min(soonest, self._manifests[update].requested_at + MANIFEST_TIMEOUT)
        return soonest

    def _hedge_slow_requests(self, now: float) -> None:
        """Request slow manifests from further peers, and from all again after a timeout."""
        while self._requested:
            update = next(iter(self._requested))
            manifest = self._manifests[update]
            if now < manifest.requested_at + HEDGE_AFTER:
                break
            manifest.state = _State.SLOW
            del self._requested[update]
            self._slow[update] = None
            if not all(offer.tried for offer in manifest.offers.values()):
                self._end_request(update, manifest)
                self._update_queues(update, manifest)
        while self._slow:
            update = next(iter(self._slow))
            manifest = self._manifests[update]
            if now < manifest.requested_at + MANIFEST_TIMEOUT:
                return
            _reset_tried(manifest)
            if manifest.requested_from is not None:
                manifest.offers[manifest.requested_from].tried = True
            self._end_request(update, manifest)
            self._update_queues(update, manifest)

    def _end_request(self, update: UpdateId, manifest: _WantedManifest) -> None:
        """Stop waiting for the peer that was asked for a manifest."""
        if manifest.requested_from is not None:
            self._num_requested[manifest.requested_from] -= 1
            manifest.requested_from = None
            manifest.state = _State.WAITING
            self._requested.pop(update, None)
            self._slow.pop(update, None)

    def _update_queues(self, update: UpdateId, manifest: _WantedManifest) -> None:
        """Add a manifest to its peers' queues if it should be requested, or remove it from them."""
        in_time = manifest.due_round <= self._newest_round or (
            self._prefetching and not manifest.arrived_early
        )
        if in_time and manifest.state is _State.WAITING:
            untried = [peer for peer, offer in manifest.offers.items() if not offer.tried]
            for peer in untried or manifest.offers:
                self._enqueue(peer, update, manifest)
        elif not in_time and manifest.state is _State.QUEUED:
            for peer in manifest.offers:
                self._dequeue(peer, update, manifest)

    def _enqueue(self, peer: PeerId, update: UpdateId, manifest: _WantedManifest) -> None:
        queue = self._queues.setdefault(peer, {})
        manifest.num_queues += update not in queue
        manifest.state = _State.QUEUED
        queue[update] = None

    def _dequeue(self, peer: PeerId, update: UpdateId, manifest: _WantedManifest) -> None:
        queue = self._queues.get(peer)
        if queue is not None and update in queue:
            del queue[update]
            manifest.num_queues -= 1
            if not manifest.num_queues:
                manifest.state = _State.WAITING


def _reset_tried(manifest: _WantedManifest) -> None:
    for offer in manifest.offers.values():
        offer.tried = False

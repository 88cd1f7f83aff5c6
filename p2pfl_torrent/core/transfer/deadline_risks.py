"""Judges which updates may miss the deadline, from the rates at which their owners send."""

from collections.abc import Iterable, Mapping
from functools import partial as bind

from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.chunk_order import ChunkOrder, Risk
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.missing_chunks import MissingChunks
from p2pfl_torrent.core.transfer.request_pipeline import (
    FIRST_RATE,
    PickerPolicy,
    RequestPipeline,
)
from p2pfl_torrent.core.transfer.stripes import Stripes

SAFE_SHARE = 0.5  # of the deadline; a measured rate halves if another fetcher begins to download
SLOW_OWNER_FACTOR = 4.0  # by which another holder is faster; equal links differ by less


class DeadlineRisks:
    """Keeps the risk of each update in a ``ChunkOrder`` up to date.

    Args:
        pipelines: those of the connected holders; must be kept up to date.

    Attributes:
        stripes: how the neighbours of an update's owner divide its chunks while it is at risk.
    """

    def __init__(
        self,
        missing: MissingChunks,
        order: ChunkOrder,
        pipelines: Mapping[PeerId, RequestPipeline],
        policy: PickerPolicy,
    ) -> None:
        self.stripes: dict[UpdateId, Stripes] = {}
        self._missing = missing
        self._order = order
        self._pipelines = pipelines
        self._policy = policy

    def assess(self, updates: Iterable[UpdateId]) -> None:
        """Pass the current risks of these updates to the order of chunks."""
        if not self._policy.deadline_seconds or self._policy.in_order:
            return
        fastest = max((each.rate or 0.0 for each in self._pipelines.values()), default=0.0)
        for update in updates:
            known = self._missing.updates[update]
            if known.done_or_unwanted.complete:
                continue
            if update not in self.stripes:
                self._order.set_risk(update, self._undivided_risk(known.manifest), None)
                continue
            risk_of = bind(self._risk_of, size=known.manifest.header.payload_bytes, fastest=fastest)
            risk = risk_of(known.manifest.owner)
            stripes = None if risk is Risk.NONE else self.stripes[update]
            if stripes and risk is Risk.SLOW_OWNER:
                # Taking over the stripe of a fast neighbour would make the owner send chunks twice.
                measured = filter(self._is_measured, stripes.fetchers)
                slow = (peer for peer in measured if risk_of(peer) is Risk.SLOW_OWNER)
                stripes = stripes._replace(slow=frozenset(slow))
            self._order.set_risk(update, risk, stripes)

    def _is_measured(self, peer: PeerId) -> bool:
        return peer in self._pipelines and self._pipelines[peer].rate is not None

    def _undivided_risk(self, manifest: Manifest) -> Risk:
        """Judge whether a neighbour may be too slow to send each chunk even once in time.

        Without stripes, a stricter limit would make all its neighbours request the same chunks.
        """
        owner = self._pipelines.get(manifest.owner)
        if owner is None:
            return Risk.NONE
        uplink = (owner.rate or 0.0) * len(self._pipelines)  # if it has as many neighbours
        is_slow = uplink * self._policy.deadline_seconds < manifest.header.payload_bytes
        return Risk.SLOW_LINK if is_slow else Risk.NONE

    def _risk_of(self, owner: PeerId, size: int, fastest: float) -> Risk:
        """Judge whether a peer may be too slow to send ``size`` bytes within the deadline.

        That is assumed until its rate is measured, since by then much of a small update is
        requested. Only the rate to this peer counts: what the owner sends to others is unknown.

        Args:
            fastest: the highest rate of any holder.
        """
        holder = self._pipelines.get(owner)
        if holder is None:
            return Risk.NONE  # its neighbours decide which chunks spread
        rate = holder.rate
        if rate is None:
            rate = FIRST_RATE
        elif rate * SAFE_SHARE * self._policy.deadline_seconds >= size:
            return Risk.NONE
        return Risk.SLOW_OWNER if fastest > SLOW_OWNER_FACTOR * rate else Risk.SLOW_LINK

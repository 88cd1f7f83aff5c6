"""Tracks which peers have which chunks of each owner's latest update."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

from p2pfl_torrent.runlog.history.run_history import PARTIAL_MODES
from p2pfl_torrent.runlog.view.peer_state import PeerState
from p2pfl_torrent.statistics import ChunkReceived, UpdateProgress


@dataclass(slots=True)
class UpdateReplication:
    """An owner's update and its holders.

    Attributes:
        order: its chunks, the most important first.
        unlisted: the chunks' state at a peer that has not listed the update.
        chunk_states: for each peer's label, the chunks' state as in ``UpdateProgress.chunks``.
    """

    round: int
    order: tuple[int, ...]
    unlisted: str
    chunk_states: dict[str, str] = field(default_factory=dict)

    def holder_shares(self, labels: Collection[str]) -> list[float]:
        """Return the share of the given peers that have a chunk, of those that want it, 0-1.

        The chunks are in ``order``, without those that none of the peers wants.
        """
        states = [self.chunk_states.get(label, self.unlisted) for label in labels]
        columns = list(zip(*states or [self.unlisted], strict=True))
        wanted = ([state for state in columns[chunk] if state != "-"] for chunk in self.order)
        return [column.count("#") / len(column) for column in wanted if column]


class ReplicationTracker:
    """The latest update of every owner."""

    def __init__(self) -> None:
        self._latest: dict[str, UpdateReplication] = {}

    def record_progress(self, peer: PeerState) -> None:
        """Process a peer's progress with the other peers' updates."""
        state = "-" if peer.mode in PARTIAL_MODES else "."
        for update in peer.other_updates:
            latest = self._latest.get(update.owner)
            if latest is None or latest.round < update.round:
                latest = self._latest[update.owner] = UpdateReplication(
                    update.round, chunks_by_importance(update), state * len(update.chunks)
                )
            if latest.round == update.round and len(update.chunks) == len(latest.order):
                latest.chunk_states[peer.label] = update.chunks

    def record_chunk(self, label: str, event: ChunkReceived) -> None:
        """Record that a peer has received a chunk; statistics lack the last ones of a round."""
        latest = self._latest.get(event.owner)
        if latest is None or latest.round != event.round or event.chunk >= len(latest.order):
            return
        states = latest.chunk_states.get(label, latest.unlisted)
        latest.chunk_states[label] = f"{states[: event.chunk]}#{states[event.chunk + 1 :]}"

    def latest_update(self, owner: str) -> UpdateReplication | None:
        """Return an owner's latest update, or None before its first."""
        return self._latest.get(owner)

    @property
    def latest_round(self) -> int:
        """The latest round with an update."""
        return max((latest.round for latest in self._latest.values()), default=0)


def chunks_by_importance(update: UpdateProgress) -> tuple[int, ...]:
    """Return an update's chunks, the most important first; in order if no ranks are known."""
    ranks = update.ranks
    if len(ranks) != len(update.chunks):
        return tuple(range(len(update.chunks)))
    return tuple(sorted(range(len(ranks)), key=lambda chunk: -ranks[chunk]))

"""Connects the downloading and serving of weights to one peer's store, members and rounds."""

from collections import defaultdict
from functools import partial
from pathlib import Path

import trio

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.model.chunking import checkpoint_layout
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.context import Context
from p2pfl_torrent.core.round.patches import apply_patch, encode_patch
from p2pfl_torrent.core.round.plan import Plan
from p2pfl_torrent.core.round.round_merger import SMALL_BYTES, MergedRound
from p2pfl_torrent.peer.network.swarm_connection import SwarmConnection
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.weights.download_progress import MAX_SENDERS
from p2pfl_torrent.peer.weights.shared_files import SharedFiles
from p2pfl_torrent.peer.weights.state_fetcher import Patching, StateFetcher
from p2pfl_torrent.protocols.state_protocol import State
from p2pfl_torrent.store import Checkpoints, Store
from p2pfl_torrent.store.patch_files import PatchFiles

IDLE_SHARE = 1 / 3  # of the model's size, kept in patches for members that may return


class WeightSharing:
    """One peer's part in spreading checkpoints and patches.

    Args:
        initial: hash of the swarm's start weights.

    Attributes:
        files: what this peer serves. Close it at the end.
        fetcher: downloads weights.
    """

    def __init__(
        self,
        local: LocalPeer,
        plan: Plan,
        initial: bytes,
        store: Store,
        checkpoints: Checkpoints,
        connection: SwarmConnection,
    ) -> None:
        self._local = local.id
        self._initial = initial
        self._store = store
        self._checkpoints = checkpoints
        self._connection = connection
        self._members = connection.membership.machine
        self._idle_share = IDLE_SHARE if local.config.storage.keep_rounds else 0.0
        self._lots: defaultdict[PeerId, float] = defaultdict(local.rng.random)
        self._patches = PatchFiles(local.state_dir)
        size = checkpoint_layout(plan.state).plain_size(0)
        self.files = SharedFiles(size, self._find_checkpoint, self._patches, local.rng)
        patching = Patching(self._last_checkpoints, partial(apply_patch, plan))
        self.fetcher = StateFetcher(
            plan.state,
            plan.swarm,
            checkpoints.directory,
            connection.open_stream,
            self.files,
            local.rng,
            local.feed.emit,
            self._helpers,
            patching if plan.shares_averages else None,
        )

    def _find_checkpoint(self, base_hash: bytes) -> Path | None:
        round = self._store.find_round(base_hash)
        if round is None and base_hash != self._initial:
            return None
        return self._checkpoints.path(round or 0)

    def _last_checkpoints(self) -> dict[bytes, Path]:
        """Return the last two: if a round lacked averages here, only its start is the swarm's."""
        rounds = [*self._store.last_rounds(2), (0, self._initial)][:2]
        paths = {base_hash: self._checkpoints.path(round) for round, base_hash in rounds}
        return {base_hash: path for base_hash, path in paths.items() if path.exists()}

    def _helpers(self) -> list[PeerId]:
        """Return a fixed random sample of the joining peers, then members that may be behind."""
        joining = self._members.joining() - {self._local}
        sample = sorted(sorted(joining), key=self._lots.__getitem__)
        return [*sample, *self._connection.neighbourhood.others()][: 2 * MAX_SENDERS]

    async def round_merged(
        self, context: Context, close: ev.CloseRound, merged: MergedRound
    ) -> None:
        """Free the files that nobody needs any more, and store the round's patch."""
        self.files.trim([c.manifest.owner for c in close.contributions if c.status != "late"])
        if close.closed_by == "complete":  # so this peer is not behind
            self.fetcher.delete_downloads()
        if close.averages and merged.start_hash != merged.model_hash:
            await self._store_patch(context, close, merged)

    def delete_patches(self) -> None:
        """Free the space of all patches, when the run is over."""
        self._patches.make_room(0)

    async def _store_patch(
        self, context: Context, close: ev.CloseRound, merged: MergedRound
    ) -> None:
        """Store a patch if it is small enough, in place of the oldest ones.

        While a peer is catching up, the patches may together be as large as the model. Beyond that,
        the latest checkpoint is the shorter download.
        """
        averages = [(update, k) for k, (_, update, _) in (close.averages or {}).items() if update]
        size = sum(context.registry[update].manifest.entries[k].size for update, k in averages)
        share = 1.0 if self.files.has_takers else self._idle_share
        room = share * context.plan.state.nbytes - size
        self._patches.make_room(room)
        if room <= 0 or (held := await context.storage.hold(averages)) is None:
            return
        by_chunk = {chunk: file for (_, chunk), file in held.items()}
        files = [by_chunk.get(chunk.index, b"") for chunk in context.plan.layout.chunks]
        round = close.round if context.plan.layout.has_thresholds else None
        parts = encode_patch(merged.start_hash, merged.model_hash, files, round)
        if size <= SMALL_BYTES:
            self._patches.save(close.round, parts)
        else:
            await trio.to_thread.run_sync(self._patches.save, close.round, parts)


class CheckpointSource:
    """Answers for this peer's round; see ``StateSource``."""

    def __init__(self, life: Lifecycle, checkpoints: Checkpoints) -> None:
        self._life = life
        self._checkpoints = checkpoints

    def current_state(self) -> State | None:
        """Return the current round, with its start weights.

        None while this peer waits for members, because there is no round that others could join.
        """
        if self._life.waits.is_gathering:
            return None
        claim = self._life.claim
        size = self._checkpoint_size(max(0, claim.round - 1))
        if size is None and claim.round:  # a restarted peer may lack the first weights
            return None
        return State(claim.round, claim.start, size or 0, claim.seal)

    def _checkpoint_size(self, round: int) -> int | None:
        """Return the size of a round's checkpoint in bytes; None if it does not exist."""
        try:
            return self._checkpoints.path(round).stat().st_size
        except OSError:
            return None

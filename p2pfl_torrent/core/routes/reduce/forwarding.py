"""Announces files that this peer has fetched to the members that may need them from here."""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping
from itertools import product

from p2pfl_torrent.core.adaptation.checker_rules import has_spare_uplink
from p2pfl_torrent.core.exchange.exchange_events import AverageChunks, ToFetcher
from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.reduce.committees import Committees
from p2pfl_torrent.core.routes.reduce.round_state import RoundState
from p2pfl_torrent.core.transfer.manifest import Level, Manifest
from p2pfl_torrent.core.transfer.messages import MAX_HAVE, Have
from p2pfl_torrent.core.transfer.transfer_effects import TransferEffect

NUM_FOLLOWERS = 6  # members to which a peer announces what it got from others
PASS_ON_AFTER = 4.0  # seconds after the latest update, and between two announcements


class Forwarding:
    """The announcements that members need only if a signer or an owner is slow.

    Args:
        is_linear: whether sums can check an exact average.

    Attributes:
        due_at: when to call ``announce_due``.
        quiet_since: when the latest update arrived, or the last announcements were made.
    """

    def __init__(self, exchange: ExchangeState, *, is_linear: bool) -> None:
        self.due_at, self.quiet_since = math.inf, -math.inf
        self._exchange = exchange
        self._is_linear = is_linear
        self._planned: list[tuple[Iterable[PeerId], Manifest, tuple[int, ...]]] = []

    def plan(self, peers: Iterable[PeerId], manifest: Manifest, *files: int) -> None:
        """Announce a manifest and some of its files after a while, in which most rounds end.

        Totals reach most members only through others, so with groups nothing waits.
        """
        if self._exchange.group.number is None:
            self._planned.append((peers, manifest, files))
        else:
            self._exchange.announcer.add_chunks_for(peers, manifest.update, *files)

    def drop_updates(self, round: int) -> None:
        """Announce no more updates of a round that has all its averages. Nobody needs them now."""
        self._planned = [
            (peers, manifest, files)
            for peers, manifest, files in self._planned
            if manifest.has_averages or manifest.round != round
        ]

    def announce_due(self, now: float, grace_period: float) -> None:
        """Make the planned announcements, except to members that have finished their round."""
        if not self._planned:
            return
        self.due_at = min(self.due_at, self.quiet_since + min(PASS_ON_AFTER, grace_period / 4))
        if now < self.due_at:
            return
        planned, self._planned = self._planned, []
        self.due_at, self.quiet_since = math.inf, now
        rounds = {manifest.round for _, manifest, _ in planned}
        finished = {round: self._exchange.registry.publishers(round + 1) for round in rounds}
        for peers, manifest, files in planned:
            waiting = [peer for peer in peers if peer not in finished[manifest.round]]
            known = self._exchange.registry.get(manifest.update)
            held = (file for file in files if known and file in known.held)  # and not deleted since
            self._exchange.announcer.add_chunks_for(waiting, manifest.update, *held)

    def announce_layer(self, committees: Committees, update: Manifest, file: int) -> None:
        """As a lead with a fast uplink, let the checker fetch a layer that it will need."""
        chunk = update.chunk_of(file)
        lead = committees.lead(chunk)
        if lead is not None and lead.peer == self._exchange.local and has_spare_uplink(lead):
            checker = committees.of(chunk)[1:2]
            self._exchange.announcer.add_chunks_for(checker, update.update, file)

    def announce_layers(self, state: RoundState, job: AverageChunks) -> list[TransferEffect]:
        """Let the checkers fetch the layers of a job, while this peer averages them as the lead."""
        if job.level is not Level.GROUP:
            return []
        files: defaultdict[tuple[PeerId, UpdateId], list[int]] = defaultdict(list)
        for task in job.tasks:
            lead, *checkers = state.committees.of(task.chunk)[:2]
            if lead != state.local:
                continue
            for checker, update in product(checkers, task.depths):
                manifest = state.registry[update].manifest
                files[checker, update] += manifest.files(task.chunk, task.depths[update])
        return self._announce_now(files)

    def announce_sources(self, state: RoundState, averages: Manifest) -> list[TransferEffect]:
        """Announce the collected files to the members that may have to average them again.

        If sums cannot check an average, the next signer needs them now, and gets them from here.
        """
        urgent: defaultdict[tuple[PeerId, UpdateId], list[int]] = defaultdict(list)
        for chunk, sources in averages.sources.items():
            is_recomputed = not self._is_linear or bool(averages.depths[chunk])
            is_open = not any(each.is_confirmed for each in state.tally.averages(chunk))
            checkers = state.next_signers(chunk)[:1] if is_recomputed and is_open else []
            for update in sources:
                depth = averages.depths[chunk].get(update, EXACT)
                if state.holds(update, chunk, depth):
                    manifest = state.registry[update].manifest
                    files = manifest.files(chunk, depth)
                    if manifest.owner != state.local:
                        self.plan(state.committees.of(chunk), manifest, *files)
                        for checker in checkers:
                            urgent[checker, update] += files
        return self._announce_now(urgent)

    def _announce_now(
        self, urgent: Mapping[tuple[PeerId, UpdateId], list[int]]
    ) -> list[TransferEffect]:
        return [
            ToFetcher(checker, Have(update, tuple(files[:MAX_HAVE])))
            for (checker, update), files in urgent.items()
            if not self._exchange.layout.is_masked and checker in self._exchange.uploader.fetchers
        ]

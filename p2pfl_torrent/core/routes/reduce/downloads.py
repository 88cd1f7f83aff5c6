"""Turns the files that are wanted for each chunk into downloads of updates and averages."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from p2pfl_torrent.core.adaptation import checker_rules, time_rules
from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.routes.reduce.committees import Committees
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.transfer_effects import TransferEffect
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate

Files = set[tuple[UpdateId, int]]


class Downloads:
    """The files that this peer wants in one round."""

    def __init__(self, exchange: ExchangeState, grace_period: float) -> None:
        self._exchange = exchange
        self._spare_seconds = checker_rules.seconds_without_owner(grace_period)
        self._wanted: dict[int, Files] = {}  # by chunk

    def replace(
        self, wanted: Mapping[int, Files], committees: Committees, now: float
    ) -> list[TransferEffect]:
        """For some chunks, fetch these files in place of those that were wanted before."""
        exchange, registry = self._exchange, self._exchange.registry
        added: defaultdict[UpdateId, list[int]] = defaultdict(list)
        removed: defaultdict[UpdateId, list[int]] = defaultdict(list)
        for chunk, files in wanted.items():
            before, self._wanted[chunk] = self._wanted.get(chunk, set()), files
            for update, file in files - before:
                if file not in registry[update].wanted:  # else it is being delivered
                    added[update].append(file)
            for update, file in before - files:
                if file not in registry[update].held:
                    removed[update].append(file)
        effects: list[TransferEffect] = []
        for update in sorted(added.keys() | removed.keys()):
            manifest = registry[update].manifest
            effects += self._change(registry[update], added[update], removed[update])
            for file in () if manifest.has_averages else added[update]:
                self._choose_holder(manifest, file, committees, now)
        return effects + exchange.request_all(now) if added or removed else effects

    def _choose_holder(
        self, update: Manifest, file: int, committees: Committees, now: float
    ) -> None:
        """Decide whether to request a file from its owner or from its lead, if both have it."""
        owner, lead = (
            committees.candidates.get(update.owner),
            committees.lead(update.chunk_of(file)),
        )
        spared, seconds = update.owner, self._spare_seconds
        if owner and lead and checker_rules.sends_own_copies(owner, lead):
            spared, seconds = lead.peer, min(seconds, time_rules.MIN_SPARE_SECONDS)
        self._exchange.picker.prefer_others(spared, (update.update, file), now + seconds)

    def add_share(self, known: KnownUpdate, chunks: Sequence[int]) -> list[TransferEffect]:
        """Also fetch the exact files of a new update, for chunks that this peer is collecting."""
        for chunk in chunks:
            self._wanted[chunk].add((known.manifest.update, chunk))
        return self._change(known, chunks, ()) if chunks else []

    def accept(self, known: KnownUpdate, files: Iterable[int]) -> list[TransferEffect]:
        """Keep files that their signer delivers."""
        new = [file for file in files if file not in known.wanted]
        return self._change(known, new, ()) if new else []

    def stop_other_rounds(self, round: int) -> list[TransferEffect]:
        """Stop all downloads except those of one round."""
        exchange, effects = self._exchange, []
        for known in exchange.registry:
            if known.wanted.count and known.manifest.round != round:
                exchange.registry.set_wanted(known, Bitfield(len(known.held)))
                effects += exchange.downloader.stop_update(known.manifest.update)
        return effects

    def _change(
        self, known: KnownUpdate, added: Iterable[int], removed: Iterable[int]
    ) -> list[TransferEffect]:
        exchange = self._exchange
        update = known.manifest.update
        new = sorted({file for file in added if file not in known.wanted})
        dropped = [file for file in removed if file in known.wanted]
        known.change_wanted(new, dropped)
        if not dropped and exchange.picker.has_update(update):
            exchange.picker.add_chunks(update, new)
            return []
        effects = exchange.downloader.stop_update(update)
        if not known.is_complete:
            exchange.downloader.resume_update(known, None, exchange.restored_blocks.pop(update, {}))
        return effects

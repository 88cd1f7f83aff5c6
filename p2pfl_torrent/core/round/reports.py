"""Builds the report of a round, and its entries about each owner's update."""

from collections.abc import Mapping, Set

from msgspec.structs import replace

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.lifecycle.runtime import TakenState
from p2pfl_torrent.core.model.chunk_files import files_of
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.context import Context
from p2pfl_torrent.core.round.round_merger import MergedRound, is_exact
from p2pfl_torrent.core.round_account import OwnerReport
from p2pfl_torrent.core.round_report import TAKEN, RoundReport, report_without_merging


class RoundReporter:
    """Makes the report of one round. It is created when the round's exchange begins.

    Args:
        began: the time when the user called ``exchange``.

    Attributes:
        importance_method: that ranked this peer's update; empty if none did in this process.
    """

    def __init__(self, context: Context, life: Lifecycle, began: float) -> None:
        self.importance_method = ""
        self._context = context
        self._plan = context.plan
        self._life = life
        self._machine = life.machine
        self._round = life.round
        self._began = began
        self._duplicate_before = self._machine.downloader.bytes_duplicate
        self._uploaded_before = self._machine.uploader.bytes_uploaded

    def report_taken(self, taken: TakenState, metrics: Mapping[str, float]) -> RoundReport:
        """Return the report of a round that other members have finished without this peer."""
        now, closed_at = self._life.runtime.now(), self._life.closed_at
        return report_without_merging(
            round=self._round,
            next_round=taken.round,
            closed_by=TAKEN,
            members=len(self._machine.live),
            seconds=now - self._began,
            exchange_seconds=closed_at - self._began,
            download_seconds=now - closed_at,
            model_hash=taken.base_hash.hex(),
            late=True,
            attested=taken.attested,
            metrics=metrics,
        )

    def report_merged(
        self, close: ev.CloseRound, merged: MergedRound, metrics: Mapping[str, float]
    ) -> RoundReport:
        """Return the report of a round that this peer has merged."""
        machine = self._machine
        # The owner of a refused average is only its signer, whose own update may be sound.
        refused = {chunk.owner for chunk in merged.result.refused if close.averages is None}
        used = _without_refused_averages(close, {each.chunk for each in merged.result.refused})
        owners = owner_reports(used, self._plan.layout, refused)
        now = self._life.runtime.now()
        closed_at = self._life.closed_at - close.overtime
        download_seconds = close.overtime + self._life.catch_up_seconds
        received = machine.downloader.bytes_received
        return RoundReport(
            round=close.round,
            next_round=close.round + 1,
            closed_by=close.closed_by,
            members=close.members,
            owners=owners,
            completeness=close.completeness,
            bytes_payload=sum(received.get(update, 0) for update in self._fetched_for(close)),
            bytes_duplicate=machine.downloader.bytes_duplicate - self._duplicate_before,
            bytes_uploaded=machine.uploader.bytes_uploaded - self._uploaded_before,
            seconds=now - self._began,
            exchange_seconds=closed_at - self._began,
            aggregate_seconds=max(0.0, now - closed_at - download_seconds),
            download_seconds=download_seconds,
            model_hash=merged.model_hash.hex(),
            agreement=self._agreement(),
            extended=close.extended,
            below_min_completion=close.below_min_completion,
            viable=close.viable,
            doubtful=merged.result.below_guarantee,
            importance_method=self.importance_method,
            untouched=merged.result.unmerged_chunks,
            metrics=dict(metrics),
            expected=close.absentees.expected,
            never_joined=close.absentees.never_joined,
            unconfirmed=close.unconfirmed,
            group=machine.group.number,
            late=self._has_missed_averages(close),
            is_exact=is_exact(close, self._plan.layout, machine.registry),
            peer=self._context.local,
        )

    def _fetched_for(self, close: ev.CloseRound) -> list[UpdateId]:
        """The updates, and manifests of averages, whose chunks were fetched for a round."""
        if close.averages is None:
            return [contribution.manifest.update for contribution in close.contributions]
        manifests = (known.manifest for known in self._machine.registry)
        return [manifest.update for manifest in manifests if manifest.round == close.round]

    def _has_missed_averages(self, close: ev.CloseRound) -> bool:
        """Whether this peer has an update of the round, and the averages were made without it."""
        own = self._machine.registry.find(self._context.local, close.round)
        if own is None:
            return False
        if (sealing := self._machine.sealing) is not None:
            return not sealing.receipts.of_closed_round(own.manifest, close.seal)
        return own.arrived_late and own.merged_in is None

    def _agreement(self) -> float | None:
        """Share of the others' updates of this round that were trained from our start weights.

        None where there are none, or where every peer has a model of its own.
        """
        if not self._plan.has_common_model:
            return None
        bases = [
            known.manifest.header.base_hash
            for known in self._machine.registry
            if known.manifest.round == self._round and known.manifest.owner != self._context.local
        ]
        return bases.count(self._life.base_hash) / len(bases) if bases else None


def _without_refused_averages(close: ev.CloseRound, refused: Set[int]) -> ev.CloseRound:
    """Remove the chunks whose averages were refused, since no update has counted in them."""
    if close.averages is None or not refused:
        return close

    def remainder(contribution: ev.Contribution) -> ev.Contribution:
        chunks = tuple(chunk for chunk in contribution.chunks if chunk not in refused)
        if chunks == contribution.chunks:
            return contribution
        if not chunks:
            return replace(contribution, chunks=(), depths={}, weight=0.0, status="missing")
        status = "partial" if contribution.status == "complete" else contribution.status
        return replace(contribution, chunks=chunks, status=status)

    return replace(close, contributions=tuple(map(remainder, close.contributions)))


def owner_reports(
    close: ev.CloseRound,
    layout: Layout,
    refused: set[PeerId],
) -> tuple[OwnerReport, ...]:
    """Return an entry for each owner: what of its update was merged, or why nothing was.

    Args:
        refused: owners whose chunks could not be averaged.
    """
    total = len(layout.chunks)
    reports = [
        OwnerReport(
            owner=merged.manifest.owner,
            trained_round=merged.manifest.round,
            num_samples=merged.manifest.header.num_samples,
            weight=merged.weight,
            chunks=len(merged.chunks),
            filled=len(merged.substitutes),
            total=total,
            status="refused" if merged.manifest.owner in refused else merged.status,
            critical=merged.critical_completeness,
            depth=_depth(merged, layout),
        )
        for merged in close.contributions
    ]
    reports += [
        OwnerReport(member, close.round, 0, 0.0, 0, 0, total, "missing", 0.0)
        for member in close.missing
        if member not in close.absentees.excused
    ]
    reports += [
        OwnerReport(owner, round, 0, 0.0, 0, 0, total, "dropped", 0.0)
        for owner, round in close.dropped
    ]
    absentees = close.absentees
    for status, members in (
        ("absent", absentees.absent),
        ("excused", absentees.excused),
        ("left", absentees.left),
        ("repeated", absentees.repeated),
    ):
        reports += [
            OwnerReport(member, close.round, 0, 0.0, 0, 0, total, status, 0.0) for member in members
        ]
    return tuple(sorted(reports, key=lambda report: (report.owner, report.trained_round)))


def _depth(merged: ev.Contribution, layout: Layout) -> float:
    """Return ``OwnerReport.depth``."""
    manifest, counted, exact = merged.manifest, 0, 0
    for chunk in merged.chunks:
        files = manifest.files(chunk, merged.depths.get(chunk, EXACT))
        counted += files_of(layout, chunk).counted_bytes(
            sum(manifest.entries[k].size for k in files)
        )
        exact += layout.chunks[chunk].payload_bytes
    return min(1.0, counted / exact) if exact else 1.0

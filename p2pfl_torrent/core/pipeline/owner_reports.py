"""Builds the entries of a round report about each owner's update."""

from __future__ import annotations

from collections.abc import Container, Iterable

from p2pfl_torrent.core.model.chunk_values import RefusedChunk
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.codecs.progressive import EXACT
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round_report import OwnerReport
from p2pfl_torrent.core.rounds import exchange_events as ev
from p2pfl_torrent.core.transfer.manifest import UpdateId
from p2pfl_torrent.core.transfer.update_registry import UpdateRegistry
from p2pfl_torrent.core.user_events import UpdateRefused


def owner_reports(
    close: ev.CloseRound, layout: Layout, refused: set[PeerId], baseless: Container[UpdateId]
) -> tuple[OwnerReport, ...]:
    """Return an entry for each owner: what of its update was merged, or why nothing was.

    Args:
        refused: owners whose chunks could not be averaged.
        baseless: updates whose base model is missing. Their chunks are no substitutes, either.
    """
    total = len(layout.chunks)
    reports = [
        OwnerReport(
            owner=merged.manifest.owner,
            trained_round=merged.manifest.round,
            num_samples=merged.manifest.header.num_samples,
            weight=merged.weight,
            chunks=len(merged.chunks),
            filled=sum(each.update not in baseless for each in merged.substitutes.values()),
            total=total,
            status=_status(merged, refused, baseless),
            critical=merged.critical_completeness,
            depth=_depth(merged, layout),
        )
        for merged in close.contributions
    ]
    reports += [
        OwnerReport(member, close.round, 0, 0.0, 0, 0, total, "missing", 0.0)
        for member in close.missing
    ]
    reports += [
        OwnerReport(owner, round, 0, 0.0, 0, 0, total, "dropped", 0.0)
        for owner, round in close.dropped
    ]
    for status, members in (("absent", close.absentees.absent), ("left", close.absentees.left)):
        reports += [
            OwnerReport(member, close.round, 0, 0.0, 0, 0, total, status, 0.0) for member in members
        ]
    return tuple(sorted(reports, key=lambda report: (report.owner, report.trained_round)))


def is_exact(close: ev.CloseRound, layout: Layout, registry: UpdateRegistry) -> bool:
    """Return ``RoundReport.is_exact``."""
    if not layout.compression.is_layered:
        return layout.compression.is_exact
    if close.averages is None:
        return all(
            each.manifest.entries[chunk].size == layout.plain_size(chunk)
            for each in close.contributions
            for chunk in each.chunks
        )
    return not any(each.depths for each in close.contributions) and not any(
        registry[average].manifest.depths[chunk]
        for chunk, (_, average, _) in close.averages.items()
        if average is not None
    )


def refused_updates(refused: Iterable[RefusedChunk], round: int) -> list[UpdateRefused]:
    """Return one event for each owner of refused chunks."""
    by_owner: dict[PeerId, list[RefusedChunk]] = {}
    for chunk in refused:
        by_owner.setdefault(chunk.owner, []).append(chunk)
    return [
        UpdateRefused(owner, round, len(chunks), min(chunks, key=lambda c: c.chunk).reason)
        for owner, chunks in sorted(by_owner.items())
    ]


def _status(merged: ev.Contribution, refused: set[PeerId], baseless: Container[UpdateId]) -> str:
    if merged.manifest.update in baseless:
        return "another base"
    return "refused" if merged.manifest.owner in refused else merged.status


def _depth(merged: ev.Contribution, layout: Layout) -> float:
    """Return ``OwnerReport.depth``."""
    if not layout.compression.is_layered or not merged.chunks:
        return 1.0
    manifest = merged.manifest
    files = (f for k in merged.chunks for f in manifest.files(k, merged.depths.get(k, EXACT)))
    exact = sum(layout.chunks[chunk].payload_bytes for chunk in merged.chunks)
    return min(1.0, sum(manifest.entries[file].size for file in files) / max(1, exact))

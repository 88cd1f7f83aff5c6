"""Finds the updates to delete when a round begins."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.manifest import Manifest, UpdateId


def expired(
    held: Iterable[tuple[Manifest, Iterable[int]]],
    round: int,
    keep_rounds: int,
    fill_max_age: int,
) -> list[UpdateId]:
    """The updates that are no longer needed when ``round`` begins.

    Args:
        held: all stored updates, each with its complete chunks.
        keep_rounds: number of earlier rounds whose updates other peers may still request.
        fill_max_age: number of rounds for which an owner's latest chunk may replace a missing one.
    """
    held = list(held)
    newest: defaultdict[tuple[PeerId, int], int] = defaultdict(int)
    for manifest, chunks in held:
        for chunk in chunks:
            key = (manifest.owner, chunk)
            newest[key] = max(newest[key], manifest.round)

    def can_substitute(manifest: Manifest, chunks: Iterable[int]) -> bool:
        return round - manifest.round <= fill_max_age and any(
            newest[manifest.owner, chunk] == manifest.round for chunk in chunks
        )

    return [
        manifest.update
        for manifest, chunks in held
        if manifest.round < round - keep_rounds and not can_substitute(manifest, chunks)
    ]


def averaged(held: Iterable[tuple[Manifest, Iterable[int]]], round: int) -> list[UpdateId]:
    """The updates from before ``round`` whose stored chunks are all in stored averages.

    In the mode ``reduce``, a slower member can take those averages instead.

    Args:
        held: as in ``expired``.
    """
    held = list(held)
    in_averages = {
        (update, chunk)
        for manifest, chunks in held
        for chunk in chunks
        for update in manifest.sources.get(chunk, ())
    }
    return [
        manifest.update
        for manifest, chunks in held
        if manifest.round < round
        and not manifest.has_averages
        and all((manifest.update, chunk) in in_averages for chunk in chunks)
    ]

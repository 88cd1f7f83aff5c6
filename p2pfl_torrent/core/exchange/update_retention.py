"""Finds the stored updates and averages that nobody can need any longer."""

from collections import defaultdict
from collections.abc import Iterable

from p2pfl_torrent.core.exchange.exchange_events import CloseRound
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.update_registry import UpdateRegistry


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


def superseded(
    registry: UpdateRegistry,
    close: CloseRound,
    num_chunks: int,
    members: Iterable[PeerId],
) -> list[UpdateId]:
    """The updates and averages whose files a closed round makes useless before they expire.

    Once two members have signed the average of every chunk, a slower member takes these averages,
    and needs no update. If every member has published in it, none needs earlier averages either.
    Manifests stay, since they show what has counted.

    Args:
        members: the live ones. One that has sat the round out may still be in the round before.
    """
    if close.averages is None or len(close.averages) < num_chunks or close.unconfirmed:
        return []
    have_all_published = not close.missing and set(members) <= set(registry.publishers(close.round))

    def is_useless(manifest: Manifest) -> bool:
        if manifest.has_averages:
            return manifest.round < close.round and have_all_published
        return manifest.round <= close.round

    stored = (known.manifest for known in registry if known.has_files)
    return [manifest.update for manifest in stored if is_useless(manifest)]


def have_all_reached(registry: UpdateRegistry, round: int, members: Iterable[PeerId]) -> bool:
    """Whether every member has published an update of a round, and so needs no earlier round.

    That includes those that have died since the round before, because they may wake up in it.
    """
    return registry.publishers(round).issuperset([*members, *registry.publishers(round - 1)])


def passed_averages(
    registry: UpdateRegistry, round: int, members: Iterable[PeerId]
) -> list[UpdateId]:
    """The averages of earlier rounds, once every member has reached this one."""
    if not have_all_reached(registry, round, members):
        return []
    stored = (known.manifest for known in registry if known.has_files)
    return [each.update for each in stored if each.has_averages and each.round < round]

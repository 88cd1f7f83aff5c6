"""Finds the late updates that the start of a merge contains already.

An update that arrives around a deadline is in time at some peers, and late at others. A peer that
takes over a model with that update must not add it again. It would count twice, and the models
would differ for another round.
"""

from __future__ import annotations

from collections.abc import Set

from msgspec.structs import replace

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.model_votes import SECONDED
from p2pfl_torrent.core.transfer.manifest import UpdateId


def find_contained(machine: ExchangeMachine, close: ev.CloseRound, start: bytes) -> set[UpdateId]:
    """Return the late updates of a round that the weights with the hash ``start`` contain.

    All neighbours that have trained from these weights must have announced the update as merged in
    an earlier round. One neighbour could lie, so two must have announced that. A peer's only
    neighbour is enough, since it could withhold the update in any case.
    """
    late = [each.manifest.update for each in close.contributions if each.status == "late"]
    if not late or not machine.route.has_common_model:
        return set()
    downloader = machine.downloader
    neighbours = set(filter(downloader.has_holder, machine.live))
    current = filter(None, (machine.registry.find(peer, close.round) for peer in neighbours))
    holders = {each.manifest.owner for each in current if each.manifest.header.base_hash == start}
    if not holders:
        return set()

    def is_contained(update: UpdateId) -> bool:
        merged = {p for p in neighbours if downloader.merged_by_peer(update, close.round, {p})}
        return holders <= merged and len(merged) >= min(SECONDED, len(neighbours))

    return set(filter(is_contained, late))


def without_updates(close: ev.CloseRound, updates: Set[UpdateId]) -> ev.CloseRound:
    """Return a closed round without the contributions of these updates."""
    kept = (each for each in close.contributions if each.manifest.update not in updates)
    return replace(close, contributions=tuple(kept))

"""Reads from the known manifests of averages what has counted in a round.

With groups, only the averages of this peer's group name updates that it knows.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from statistics import median_low

from p2pfl_torrent.core.adaptation import rules
from p2pfl_torrent.core.exchange.exchange_events import CloseRound
from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.exchange.route import Receipt
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.reduce.tally import SIGNATURES_NEEDED
from p2pfl_torrent.core.transfer.manifest import Level, Manifest, UpdateId
from p2pfl_torrent.core.transfer.update_registry import UpdateRegistry


def make_receipt(
    exchange: ExchangeState, update: Manifest, close: CloseRound | None, *, has_groups: bool
) -> Receipt:
    """Return what has become of this peer's update. ``close`` is None if it missed the end."""
    chunks, round = set(range(exchange.num_chunks)), update.round
    # What has counted under this site's former key must not be carried into the next round.
    keys = {exchange.local, *exchange.pace.former_keys.of(exchange.local, round)}
    depths = counted_depths(exchange.registry, round)
    named = {k for u in depths if exchange.registry.owner_of(u) in keys for k in depths[u]}
    confirmed = confirmed_chunks(exchange.registry, round)
    possible = named | (chunks - confirmed)
    if close is None:
        return Receipt(possible)
    own = (each for each in close.contributions if each.manifest.owner in keys)
    counted, taken = {k for each in own for k in each.chunks}, set(close.averages or ())
    elsewhere = taken & (
        chunks_in_totals(exchange.registry, round, update.update) if has_groups else named
    )
    if exchange.layout.compression.needs_base:
        elsewhere |= possible - taken  # a lead adds the next change to the average that it has
    # With groups, a confirmed average is only a part of a total, which may never have been made.
    is_outvoted = not (has_groups or confirmed <= taken)
    return Receipt(counted | close.undecided, elsewhere, is_outvoted)


def counted_depths(registry: UpdateRegistry, round: int) -> dict[UpdateId, dict[int, int]]:
    """For each update, the largest depth with which a round's known averages have each chunk."""
    counted: defaultdict[UpdateId, dict[int, int]] = defaultdict(dict)
    for manifest in _group_averages(registry, round):
        for chunk, sources in manifest.sources.items():
            for update in sources:
                depth = manifest.depths[chunk].get(update, EXACT)
                counted[update][chunk] = max(depth, counted[update].get(chunk, 0))
    return counted


def unused_bytes(exchange: ExchangeState) -> int:
    """Return the bytes of this round's updates that arrived, but are in no average signed here."""
    registry, used = exchange.registry, Counter[UpdateId]()
    for averages in _group_averages(registry, exchange.round):
        if averages.owner != exchange.local:
            continue
        for chunk, sources in averages.sources.items():
            for known in filter(None, map(registry.get, sources)):
                update = known.manifest
                files = update.files(chunk, averages.depths[chunk].get(update.update, EXACT))
                used[update.update] += sum(update.entries[k].size for k in files if k in known.held)
    return sum(
        max(0, exchange.downloader.bytes_received.get(each.update, 0) - used[each.update])
        for each in (known.manifest for known in registry)
        if each.round == exchange.round and not each.has_averages
    )


def confirmed_chunks(registry: UpdateRegistry, round: int) -> set[int]:
    """The chunks of which enough members have signed the same average."""
    signers: defaultdict[tuple[int, bytes], set[PeerId]] = defaultdict(set)
    for manifest in _group_averages(registry, round):
        for chunk in manifest.sources:
            signers[chunk, manifest.entries[chunk].blocks].add(manifest.owner)
    return {chunk for (chunk, _), peers in signers.items() if len(peers) >= SIGNATURES_NEEDED}


def chunks_in_totals(registry: UpdateRegistry, round: int, update: UpdateId) -> set[int]:
    """The chunks of which a round's known totals have a known copy that names an update."""
    manifests = [known.manifest for known in registry if known.manifest.round == round]
    copies = {
        (each.update, chunk)
        for each in manifests
        for chunk in each.weights
        if update in each.sources[chunk]
    }
    return {
        chunk
        for each in manifests
        for chunk, sources in each.sources.items()
        if each.level is Level.TOTAL and any((copy, chunk) in copies for copy in sources)
    }


def _group_averages(registry: UpdateRegistry, round: int) -> Iterator[Manifest]:
    manifests = (known.manifest for known in registry)
    return (each for each in manifests if each.round == round and each.level is Level.GROUP)


def punctual_members(registry: UpdateRegistry, round: int) -> set[PeerId]:
    """The members whose updates are in at least half of a round's known averages.

    A progressive update must have counted there deep enough, if most have.
    """
    averaged = {chunk for each in _group_averages(registry, round) for chunk in each.sources}
    counted = counted_depths(registry, round)
    present = {u: median_low(c.values()) for u, c in counted.items() if 2 * len(c) >= len(averaged)}
    owners = map(registry.owner_of, rules.deep_enough(present))
    return {owner for owner in owners if owner is not None}

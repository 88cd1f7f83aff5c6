"""Reads from the known manifests of averages what has counted in a round.

With groups, only the averages of this peer's group name updates that it knows.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from statistics import median_low

from p2pfl_torrent.core.adaptation import lead_rules
from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.seals.seal import Seal
from p2pfl_torrent.core.transfer.manifest import Level, Manifest
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate, UpdateRegistry


def counted_chunks(exchange: ExchangeState, seal: Seal, update: Manifest) -> set[int]:
    """Return the chunks whose sealed averages may have this site's update, under any key."""
    registry = exchange.registry
    keys = exchange.pace.former_keys.of(exchange.local, update.round)
    former = filter(None, (registry.find(key, update.round) for key in keys))
    own = {update.update, *(known.manifest.update for known in former)}

    def may_have(averages: KnownUpdate | None, chunk: int) -> bool:
        if averages is None:
            return True
        sources = averages.manifest.sources.get(chunk, ())
        if averages.manifest.level is not Level.TOTAL:
            return not own.isdisjoint(sources)
        copies = [registry.get(copy) for copy in sources]
        of_group = [each for each in copies if each and each.manifest.owner in exchange.group]
        return any(may_have(each, chunk) for each in of_group) if of_group else None in copies

    named = seal.named_averages().items()
    return {chunk for chunk, manifest in named if may_have(registry.get(UpdateId(manifest)), chunk)}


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
    owners = map(registry.owner_of, lead_rules.deep_enough(present))
    return {owner for owner in owners if owner is not None}

"""A peer does not use a base that it alone has, or its model would differ from the others'."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from p2pfl_torrent.core.round.merge_bases import BaseChooser

COMMON, OWN = b"common", b"own"


def update(owner, round, base_hash):
    header = SimpleNamespace(owner=owner, base_hash=base_hash)
    return SimpleNamespace(owner=owner, round=round, header=header, update=f"{owner} {round}")


async def rebased_in(chooser, registry, round, base_hash, updates, **links):
    """Merge complete updates, and return those that are rebased. All bases are stored."""
    registry.update({each.update: SimpleNamespace(manifest=each) for each in updates})
    contributions = [SimpleNamespace(manifest=each, status="complete") for each in updates]
    close = SimpleNamespace(round=round, contributions=contributions, missing=())
    plan = SimpleNamespace(sources={0: [(m.owner, m.update, 1.0) for m in updates]}, recycled=())
    downloads = SimpleNamespace(**{"was_slow": False, "can_all_fetch_bases": True, **links})
    bases = await chooser.choose(close, plan, base_hash, None, downloads, lambda start: set())
    return bases.rebased


@pytest.mark.parametrize(
    ("links", "rebased"),
    [({}, set()), ({"was_slow": True}, {"c 2"}), ({"can_all_fetch_bases": False}, {"c 2"})],
    ids=["fast links", "a slow download", "a slow member"],
)
async def test_a_slow_peer_rebases_its_own_late_update_as_the_others_do(links, rebased):
    compression = SimpleNamespace(is_layered=False, needs_base=True)
    context = Mock(local="c", registry={})
    context.plan = Mock(needs_majority=False, layout=SimpleNamespace(compression=compression))
    context.storage.bases = AsyncMock(side_effect=lambda ms, fetch: {m.update: {} for m in ms})
    chooser = BaseChooser(context)

    in_time = [update("a", 2, COMMON), update("b", 2, COMMON)]
    await rebased_in(chooser, context.registry, 2, OWN, in_time, **links)
    later = [update("a", 3, b"next"), update("b", 3, b"next"), update("c", 2, OWN)]

    assert await rebased_in(chooser, context.registry, 3, b"next", later) == rebased

"""A peer does not use a base that it alone has, or its model would differ from the others'."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from p2pfl_torrent.core.round.merge_bases import BaseChooser

COMMON, OWN = b"common", b"own"


def update(owner, round, base_hash, is_change=False):
    header = SimpleNamespace(owner=owner, base_hash=base_hash, is_change=is_change)
    return SimpleNamespace(owner=owner, round=round, header=header, update=f"{owner} {round}")


class Registry(dict):
    def find(self, owner, round):
        return self.get(f"{owner} {round}")


def make_chooser():
    """Return the chooser of the peer c, which has all bases, and its registry."""
    compression = SimpleNamespace(is_layered=False, needs_base=True)
    context = Mock(local="c", registry=Registry())
    context.plan = Mock(needs_majority=False, layout=SimpleNamespace(compression=compression))
    context.storage.bases = AsyncMock(side_effect=lambda ms, fetch: {m.update: {} for m in ms})
    return BaseChooser(context), context.registry


async def rebased_in(chooser, registry, round, base_hash, updates, **links):
    """Merge complete updates, and return those that are rebased. All bases are stored."""
    registry.update({each.update: SimpleNamespace(manifest=each) for each in updates})
    contributions = [
        SimpleNamespace(manifest=each, status="complete" if each.round == round else "late")
        for each in updates
    ]
    close = SimpleNamespace(round=round, contributions=contributions, missing=())
    plan = SimpleNamespace(sources={0: [(m.owner, m.update, 1.0) for m in updates]}, recycled=())
    usual = {"was_slow": False, "can_all_fetch_bases": True}
    downloads = SimpleNamespace(**usual | links)
    bases = await chooser.choose(close, plan, base_hash, None, downloads, lambda start: set())
    return bases.rebased


@pytest.mark.parametrize(
    ("base_of_b", "late_base", "rebased"),
    [(COMMON, COMMON, set()), (OWN, COMMON, {"d 2"}), (COMMON, OWN, {"d 2"})],
    ids=["all have the base", "b lacks it", "only its owner has it"],
)
async def test_a_late_update_keeps_its_base_only_if_all_have_that(base_of_b, late_base, rebased):
    chooser, registry = make_chooser()
    await rebased_in(
        chooser, registry, 2, COMMON, [update("a", 2, COMMON), update("b", 2, base_of_b)]
    )
    later = [update("a", 3, b"next"), update("b", 3, b"next"), update("d", 2, late_base)]

    assert await rebased_in(chooser, registry, 3, b"next", later) == rebased


async def test_the_base_of_an_outdated_peer_is_never_used_and_wins_no_vote():
    chooser, registry = make_chooser()
    lower_hash = b"\0"
    updates = [update("a", 2, COMMON), update("c", 2, lower_hash, is_change=True)]

    assert await rebased_in(chooser, registry, 2, lower_hash, updates) == {"c 2"}

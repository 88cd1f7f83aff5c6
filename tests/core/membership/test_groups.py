"""Groups and their delegates: how many connections they need, and what a death changes."""

import pytest

from p2pfl_torrent.core.membership.groups import Groups, count_groups
from p2pfl_torrent.core.membership.overlay_topology import diameter, neighbours
from p2pfl_torrent.core.terms.genesis import TopologyTerms


def swarm(size):
    groups, sections = count_groups(size, 32)
    terms = TopologyTerms("groups", 3, 2, (), (), groups=groups, sections=sections)
    return [f"peer {number}" for number in range(size)], terms


@pytest.mark.parametrize("size", [65, 100, 1000])
@pytest.mark.parametrize("seed", range(3))
def test_no_peer_has_ninety_connections(size, seed):
    roster, terms = swarm(size)
    assert max(map(len, neighbours(roster, terms, seed).values())) < 90


@pytest.mark.parametrize("present", [2, 7, 100])
def test_the_overlay_is_connected_however_few_have_joined(present):
    roster, terms = swarm(1000)
    overlay = neighbours(roster[:present], terms, 0)
    assert all(overlay.values())
    assert diameter(overlay) <= 3


def test_a_newcomer_changes_no_delegate():
    roster, terms = swarm(200)
    assert Groups([*roster, "new"], terms, 0).delegates == Groups(roster, terms, 0).delegates


def test_the_death_of_a_delegate_changes_only_its_own_group():
    roster, terms = swarm(200)
    before, after = Groups(roster, terms, 0), Groups(roster[1:], terms, 0)
    changed = {
        group
        for old, new in zip(before.delegates, after.delegates, strict=True)
        for group in old
        if old[group] != new[group]
    }
    assert changed == {before.group_of(roster[0])}

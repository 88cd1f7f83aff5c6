"""A peer omits a late update only if its neighbours agree that the start contains it."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from p2pfl_torrent.core.round.late_updates import find_contained

START = b"start"
OTHER = b"other"
ROUND = 4


def is_omitted(neighbours, *, status="late", has_common_model=True):
    """Each neighbour is given as its base, and the round in which it has merged the update."""

    def find(peer, round):
        header = SimpleNamespace(base_hash=neighbours[peer][0])
        return SimpleNamespace(manifest=SimpleNamespace(owner=peer, header=header))

    def merged_by_peer(update, before, peers):
        return any(0 < neighbours[peer][1] < before for peer in peers)

    machine = Mock(live=range(10))
    machine.route.has_common_model = has_common_model
    machine.registry.find = find
    machine.downloader.has_holder = lambda peer: peer < len(neighbours)
    machine.downloader.merged_by_peer = merged_by_peer
    close = SimpleNamespace(round=ROUND, contributions=[Mock(status=status)])
    return bool(find_contained(machine, close, START))


@pytest.mark.parametrize(
    ("neighbours", "expected"),
    [
        pytest.param([(START, 3), (START, 3), (OTHER, 0)], True, id="all with the start"),
        pytest.param([(START, 3), (OTHER, 3)], True, id="seconded"),
        pytest.param([(START, 3)], True, id="the only neighbour"),
        pytest.param([(START, 3), (OTHER, 0)], False, id="one may lie"),
        pytest.param([(START, 3), (START, 0), (OTHER, 3)], False, id="contradicted"),
        pytest.param([(OTHER, 3), (OTHER, 3)], False, id="none with the start"),
        pytest.param([(START, ROUND), (START, ROUND)], False, id="late there too"),
        pytest.param([], False, id="no neighbour"),
    ],
)
def test_the_neighbours_must_agree(neighbours, expected):
    assert is_omitted(neighbours) == expected


def test_an_update_of_the_current_round_is_never_omitted():
    assert not is_omitted([(START, 3)], status="complete")


def test_nothing_is_omitted_where_each_peer_has_its_own_model():
    assert not is_omitted([(START, 3)], has_common_model=False)

"""A newcomer that sets no `join_timeout` accepts the value that a stored run may have kept."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from queue import Queue

import pytest
from torch import nn

from p2pfl_torrent import GenesisMismatchError, Peer, join
from p2pfl_torrent.statistics import JoinRefused, WarningIssued
from tests.peer.swarms import TEST_TIMEOUT

pytestmark = pytest.mark.slow

PLAIN = {"peers": 2, "rounds": 1, "topology": "ring", "deadline": "30 s", "federate.mode": "swarm"}
KEPT = {
    "federate": {"client_num": 2, "total_round_num": 1, "mode": "swarm", "join_timeout": 120},
    "topology": {"type": "ring"},
    "bittorrent": {"timeout": 30},
}


def with_peer(*sources, **options):
    return Peer(sources, nn.Linear(2, 2), **options)


def with_join(*sources, **options):
    return join(nn.Linear(2, 2), config=sources, show_progress=False, **options)


def run(peer):
    """Take part in the round, and return the swarm's id, the updates in it and all complaints."""
    events = peer.events()
    with peer:
        report = peer.exchange(1)
        swarm = peer.statistics().swarm
    complaints = [each for each in events if isinstance(each, (JoinRefused, WarningIssued))]
    return swarm, len(report.owners), complaints


@contextmanager
def first_site(make, *sources):
    addresses = Queue()
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(run, make(*sources, on_address=addresses.put))
        yield {"address": addresses.get(timeout=TEST_TIMEOUT)}, result


@pytest.mark.parametrize(("first", "second"), [(with_peer, with_join), (with_join, with_peer)])
def test_a_newcomer_accepts_the_former_default(first, second):
    with first_site(first, KEPT) as (address, result):
        swarm, updates, complaints = run(second(PLAIN, address))
    assert (updates, complaints) == (2, [])
    assert result.result() == (swarm, 2, [])


@pytest.mark.parametrize(("there", "here"), [("1 day", {"federate.join_timeout": 120}), (99, {})])
def test_a_value_that_was_set_is_compared(there, here):
    shared = PLAIN | {"federate.join_timeout": there}
    with first_site(with_join, shared) as (address, _):
        try:
            with pytest.raises(GenesisMismatchError, match=r"join_timeout is (120|86400)\.0 here"):
                run(with_peer(PLAIN, address, here))
        finally:
            run(with_peer(shared, address))

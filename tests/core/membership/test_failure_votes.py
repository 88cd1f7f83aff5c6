"""``FailureVotes``: all members choose the same confirmers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl_torrent.core.membership.failure_votes import FailureVotes, SuspicionState
from p2pfl_torrent.core.membership.member_table import MemberTable
from p2pfl_torrent.core.membership.statements import ACTIVE, LEFT, encode_batch
from p2pfl_torrent.core.peers import PeerId
from simulation.simulated_network import verify
from tests.core.member_network import SWARM
from tests.core.membership.test_membership_machine import record, suspicion

NAMES = "abcdefghijkl"


@pytest.mark.thorough
@given(
    gone=st.sets(st.sampled_from(NAMES), max_size=5),
    suspicions=st.lists(st.tuples(st.sampled_from(NAMES), st.sampled_from(NAMES)), max_size=8),
    num_retries=st.integers(0, 3),
)
def test_each_member_knows_whether_it_is_a_confirmer(
    gone: set[str], suspicions: list[tuple[str, str]], num_retries: int
) -> None:
    member_table = MemberTable(SWARM, verify)
    statements = [record(name, status=LEFT if name in gone else ACTIVE) for name in NAMES]
    statements += [
        suspicion(witness, subject) for witness, subject in suspicions if witness != subject
    ]
    member_table.merge(encode_batch(statements))
    state = SuspicionState(opened_at=0.0, num_retries=num_retries)
    for local in map(PeerId, NAMES):
        votes = FailureVotes(local, member_table, is_allowed=lambda peer: True)
        for subject in map(PeerId, NAMES):
            is_confirmer = local in votes.confirmers(subject, state)
            assert votes.is_confirmer(subject, state) == is_confirmer

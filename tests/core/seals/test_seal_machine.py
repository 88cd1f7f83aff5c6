"""Single steps of the ``SealMachine``; ``test_drawn_orders.py`` runs whole swarms of them."""

import pytest

from p2pfl_torrent.core.seals.seal_machine import Ask, RoundFacts, SealMachine, Sign
from p2pfl_torrent.core.seals.succession import deciders

START = bytes(32)
AVERAGE = b"a" * 32


@pytest.mark.parametrize(("averages", "answers"), [([AVERAGE] * 2, 1), ([AVERAGE, b""], 2)])
def test_a_decider_that_lacks_an_average_waits_for_most_answers(averages, answers):
    members = deciders(["a", "b", "c"], 1, None)
    local, *neighbours = members
    facts = RoundFacts(
        members=set(members),
        live=set(members),
        departed=set(),
        neighbours=set(neighbours),
        starts=dict.fromkeys(members, START),
        has_next_updates=False,
        reason="deadline",
        name_updates=list,
        name_averages=averages.copy,
    )
    machine = SealMachine(local, grace=1.0)
    machine.begin_round(1, START)
    query = machine.review(facts, 0.0)
    assert isinstance(query, Ask)
    for neighbour in neighbours[:answers]:
        assert machine.review(facts, 0.1) is None
        machine.answered(neighbour, query.number)
    assert isinstance(machine.review(facts, 0.1), Sign)

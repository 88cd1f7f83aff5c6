"""What holds for any order of messages, crashes and partitions, among two to five members."""

from collections import Counter

import pytest

from p2pfl_torrent.core.seals import forks
from p2pfl_torrent.core.seals.seal_machine import SealMachine
from tests.core.seals.model_swarm import Member, ModelSwarm
from tests.example_counts import scaled

SIZES = [2, 3, 4, 5]
LAST_ROUNDS = 4


def calm_problems(size, seed):
    swarm = ModelSwarm(size, seed)
    swarm.run(40)
    seals = Counter(seal.round for seal in swarm.signed)
    if len(seals) < 8:
        yield "stalled"
    if max(seals.values()) > 1:
        yield "several seals"


def problems_after_faults(size, seed):
    swarm = ModelSwarm(size, seed)
    for _ in range(4):
        swarm.suffer_fault()
    healed_in = max(member.round for member in swarm.members)
    swarm.run(300)
    last = min(member.round for member in swarm.members) - 1
    rounds = range(last - LAST_ROUNDS, last)
    if max(Counter((seal.decider, seal.round) for seal in swarm.signed).values()) > 1:
        yield "signed twice"
    if rounds.start <= healed_in:
        yield "stalled"
    if any(len(swarm.results[round]) > 1 for round in rounds):
        yield "several models"
    if any(len(seal.updates) < size for seal in swarm.signed if seal.round in rounds):
        yield "left out"


@pytest.mark.parametrize("size", SIZES)
def test_without_faults_each_round_has_one_seal(size):
    assert [(seed, *calm_problems(size, seed)) for seed in range(5)] == [(s,) for s in range(5)]


@pytest.mark.thorough
@pytest.mark.parametrize("size", SIZES)
def test_after_any_faults_all_train_one_model_again(size):
    found = {seed: list(problems_after_faults(size, seed)) for seed in range(scaled(20))}
    assert not {seed: problems for seed, problems in found.items() if problems}


def forget_own_seal(member, restart=Member.restart):
    member.own = None
    restart(member)


BUGS = {
    "several seals": (SealMachine, "_steps_before_signing", lambda *_: []),
    "signed twice": (Member, "restart", forget_own_seal),
    "several models": (forks, "supporters", lambda chain, other: set()),
}


@pytest.mark.thorough
@pytest.mark.parametrize("problem", BUGS)
def test_a_planted_bug_is_found(problem, monkeypatch):
    monkeypatch.setattr(*BUGS[problem])
    find = calm_problems if problem == "several seals" else problems_after_faults
    assert any(problem in find(3, seed) for seed in range(200))

"""Members stop or are cut off, and come back: hours of a real peer's lifecycle, on virtual time."""

import random
from collections.abc import Callable, Iterable

import pytest

from p2pfl_torrent.core.lifecycle.gathering import END_ROUNDS
from p2pfl_torrent.core.membership.member_table import MemberTable
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import ManifestSeen, WaitingForMembers
from simulation.simulated_network import verify
from simulation.simulated_process import SimulatedProcess
from simulation.simulated_run import Case, SimulatedRun
from simulation.training_peer import PATIENCE

HOUR = 3600.0


class Sites:
    """A simulated run without a bootstrap node, in which the test stops and starts the peers."""

    def __init__(self, count: int, rounds: int, scenario: str = "calm", seed: int = 0) -> None:
        self._run = SimulatedRun(Case(scenario, count, rounds, seed, faults=()))
        self._run.checker.open_faults += 1  # so that it does not expect undisturbed rounds
        self.network = self._run.network
        self.network.run(1.0)  # all have started by then
        self.names = sorted(self.network.nodes)
        self.until_round(1, self.names)
        self._run.bootstrap_node.is_up = False  # both sides of a partition could reach it

    def __getitem__(self, name: PeerId) -> SimulatedProcess:
        return self.network.process(name)

    def until(self, condition: Callable[[], bool], seconds: float = 300.0) -> None:
        limit = self.network.now + seconds
        while not condition():
            assert self.network.now < limit, {name: self[name].round for name in self.names}
            self.network.run(0.1)

    def until_round(self, round: int, names: Iterable[PeerId]) -> None:
        self.until(lambda: all(self[name].round >= round for name in names))

    def stop(self, names: Iterable[PeerId]) -> None:
        for name in names:
            self[name].leave()
        self.network.run(5.0)

    def start(self, names: Iterable[PeerId], pause: float = 0.5) -> None:
        node = self._run.bootstrap_node
        for name in names:
            # A simulated peer that finds no other one needs an answer from the bootstrap node.
            node.member_table = MemberTable(node.member_table.swarm, verify)
            node.is_up = not self.network.running()
            self._run.start(name)
            node.is_up = False
            self.network.run(pause)

    def counted(self, name: PeerId, round: int) -> set[PeerId]:
        merged = self[name].closed[round].contributions
        return {each.manifest.owner for each in merged if each.manifest.round == round}

    def waits(self, name: PeerId) -> list[WaitingForMembers]:
        return [event for event in self[name].events if isinstance(event, WaitingForMembers)]


@pytest.mark.thorough
def test_old_updates_of_a_member_that_was_away_are_ignored_after_a_restart() -> None:
    sites = Sites(4, rounds=6)
    away, *others = sites.names
    sites.until_round(2, sites.names)
    sites.stop([away])  # it keeps the updates of round 1
    sites.until_round(5, others)
    sites.stop(others)
    sites.start([others[0], away, *others[1:]])
    sites.until_round(7, sites.names)
    for name in others:
        seen = [event for event in sites[name].events if isinstance(event, ManifestSeen)]
        assert min(event.round for event in seen) >= 4
        assert not any(closed.dropped for closed in sites[name].closed.values())


def test_a_member_that_stopped_a_round_earlier_does_not_delay_the_restart() -> None:
    sites = Sites(4, rounds=4)
    behind, *others = sites.names
    sites.until_round(2, sites.names)
    sites.stop([behind])
    sites.until_round(3, others)
    sites.stop(others)
    sites.start(sites.names)
    started_at = sites.network.now
    sites.until_round(3, sites.names)
    assert sites.network.now - started_at < PATIENCE.edges / 5
    sites.until_round(4, sites.names)
    assert all(sites.counted(name, 3) == set(sites.names) for name in sites.names)


@pytest.mark.first_level
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_eight_members_restart_in_any_order_and_all_count_in_the_next_round(seed: int) -> None:
    sites = Sites(8, rounds=3, seed=seed)
    sites.until_round(3, sites.names)
    sites.stop(sites.names)
    sites.start(random.Random(seed).sample(sites.names, 8), pause=1.5)
    sites.until_round(4, sites.names)
    assert all(sites.counted(name, 3) == set(sites.names) for name in sites.names)


@pytest.mark.first_level
@pytest.mark.slow
def test_a_member_that_is_cut_off_for_hours_waits_and_then_catches_up() -> None:
    sites = Sites(3, rounds=20, scenario="hour")
    alone, *others = sites.names
    sites.until(lambda: sites[alone].round == 2, HOUR)
    sites.network.partition([alone])
    sites.network.run(2 * HOUR)
    assert sites[alone].round == 2
    assert list(sites[alone].disk.finished) == [1]
    waits = sites.waits(alone)[-12:]  # a reminder every ten minutes
    assert [(wait.members, wait.wanted) for wait in waits] == [(1, 3)] * 12
    sites.network.heal()
    round = sites[others[0]].round + 3
    sites.until(lambda: all(sites[name].round > round for name in sites.names), 2 * HOUR)
    assert sites.counted(others[0], round) == set(sites.names)
    assert len({sites[name].disk.finished[round][1] for name in sites.names}) == 1


@pytest.mark.parametrize("was_stopped", [True, False], ids=["stopped", "cut off"])
def test_a_member_that_missed_the_end_says_to_start_another_one(was_stopped: bool) -> None:
    sites = Sites(3, rounds=5, scenario="farewell")
    late, *others = sites.names
    sites.until_round(2, sites.names)
    if was_stopped:
        sites.stop([late])
    else:
        sites.network.partition([late])
    sites.until(lambda: all(sites[name].killed for name in others))
    final = sites[others[0]].life.base_hash
    sites.network.heal()
    if was_stopped:
        sites.start([late])
    sites.until(lambda: any("start one of them again" in w.advice for w in sites.waits(late)))
    # At first, the others may only be starting.
    assert sites.waits(late)[-2].advice == END_ROUNDS.format(file="go-on")
    sites.start(others[:1])
    sites.until(lambda: sites[late].has_left)
    assert sites[late].life.base_hash == sites[others[0]].life.base_hash == final

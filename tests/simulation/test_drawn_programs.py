"""Drawn programs with conditional sums, hooks, sampling and restarts, on virtual time.

Each sum has the pooled values of its own call, or its site gets a warning or an error.
"""

import random
from collections import Counter, defaultdict
from contextlib import ExitStack
from dataclasses import dataclass

import numpy as np
import pytest

from p2pfl_torrent.core.errors import SumError
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.core.value_sums.exact import unpack
from p2pfl_torrent.core.value_sums.origins import Origin, TrainerPhase
from p2pfl_torrent.core.value_sums.places import Stage
from simulation.fault_injector import Fault
from simulation.simulated_run import Case, SimulatedRun
from simulation.simulated_study import SimulatedStudy

SITES, ROUNDS, CALLS = 4, 3, 3
CONDITIONS = ("always", "always", "if drawn", "at some sites", "first start", "after a restart")


@dataclass(frozen=True)
class Statement:
    """A call of ``sum``. Its array has a row for each call and a column for each site."""

    row: int
    origin: Origin
    condition: str
    sites: list[int]
    has_new_data: bool  # after a restart

    def runs(self, site, start, is_drawn):
        return {
            "always": True,
            "if drawn": is_drawn,
            "at some sites": site in self.sites,
            "first start": start == 1,
            "after a restart": start > 1,
        }[self.condition]


def draw_stage(rng, stage, conditions, names):
    hooks = rng.randrange(CALLS) if stage is Stage.AFTER else CALLS
    for row in range(rng.randint(1, CALLS)):
        trainer = TrainerPhase.RUNNING if row < hooks else TrainerPhase.ENDED
        origin = Origin(trainer, ((b"main", row),), f"call {row}" if rng.random() < names else "")
        sites = rng.sample(range(SITES), rng.randint(1, SITES))
        yield Statement(row, origin, rng.choice(conditions), sites, rng.random() < 0.3)


class DrawnRun:
    """Runs a drawn program at all sites, and keeps each call's outcome.

    Attributes:
        outcomes: the site, round, stage and statement of each call, its value, and its result.
        told: the site, round and stage of each warning and error.
    """

    def __init__(self, monkeypatch, seed, *, conditions=CONDITIONS, names=0.3, restarts=2):
        rng = random.Random(seed)
        self.program = {stage: list(draw_stage(rng, stage, conditions, names)) for stage in Stage}
        self.outcomes, self.told, self._starts = [], set(), Counter()
        self._exchanges = defaultdict(ExitStack)
        faults = tuple(
            Fault(rng.uniform(1, 25), "crash", rng.random(), rng.uniform(1, 6))
            for _ in range(restarts)
        )
        options = rng.choice([{}, {"secure_sums": True}, {"changes": {"federate.sample": 2}}])
        monkeypatch.setattr(SimulatedStudy, "reach", lambda *arguments: self._reach(*arguments))
        run = SimulatedRun(Case("calm", SITES, ROUNDS, seed, faults, "reduce", **options))
        assert run.run().violation == ""

    async def _reach(self, study, round, stage):
        sums, life, site = study._sums, study._process.life, int(study._process.name[1:])
        events = study._network.nodes[study._process.name].events
        if stage is Stage.BEFORE:
            self._starts[site] += 1
            sums.joined()
        self._exchanges[study].close()
        sums.places.enter(round, stage)
        await study.keeper.confirm()
        for statement in self.program[stage]:
            if not statement.runs(site, self._starts[site], life.is_drawn):
                continue
            value = self._starts[site] if statement.has_new_data else 1
            values, earlier = np.zeros((CALLS, SITES), int), len(events)
            values[statement.row, site] = value
            try:
                result = await sums.sum({"x": values}, {}, statement.origin, {})
            except SumError:
                self.told.add((site, round, stage))
                continue
            total = unpack(result.fields, result.data)["x"]
            self.outcomes.append((site, round, stage, statement, value, total))
            if any(map(is_about_a_sum, events[earlier:])):
                self.told.add((site, round, stage))
        if stage is Stage.TRAINING:
            self._exchanges[study].enter_context(sums.places.exchanging())
        if stage is Stage.AFTER:
            sums.places.leave()


def is_about_a_sum(event):
    return isinstance(event, WarningIssued) and event.topic.startswith("sum ")


@pytest.mark.first_level
@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(16))
def test_a_sum_is_that_of_its_call_or_its_site_is_told(monkeypatch, seed):
    run = DrawnRun(monkeypatch, seed)
    assert run.outcomes
    callers = defaultdict(set)
    for site, round, stage, statement, value, total in run.outcomes:
        is_told = (site, round, stage) in run.told
        is_mixed = np.delete(total, statement.row, axis=0).any()
        assert not is_mixed or (is_told and not statement.origin.name)
        if not is_told:
            assert total[statement.row, site] == value
            callers[round, stage, statement.row].add(site)
    for site, round, stage, statement, _, total in run.outcomes:
        if (site, round, stage) not in run.told:
            assert total[statement.row, list(callers[round, stage, statement.row])].all()


@pytest.mark.first_level
@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(3))
def test_sites_that_make_the_same_calls_are_never_warned(monkeypatch, seed):
    run = DrawnRun(monkeypatch, seed, conditions=["always"], restarts=0)
    assert not run.told
    assert {total[statement.row].sum() for *_, statement, _, total in run.outcomes} == {SITES}


@pytest.mark.first_level
@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(4))
def test_named_sums_that_some_sites_leave_out_do_not_disturb_the_others(monkeypatch, seed):
    run = DrawnRun(monkeypatch, seed, conditions=["always", "at some sites"], names=1, restarts=0)
    common = [total for *_, statement, _, total in run.outcomes if statement.condition == "always"]
    assert {total.sum() for total in common} == {SITES}

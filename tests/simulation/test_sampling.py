"""``federate.sample`` on virtual time. The invariants check every average."""

import json
from pathlib import Path

import pytest

from simulation.simulated_run import Case, SimulatedRun

VECTORS = json.loads((Path(__file__).parents[1] / "vectors" / "sample.json").read_text("utf-8"))
DRAWN, WINDOW = VECTORS["drawn"], 20.0


def sampled(mode, sample=3, **options):
    return SimulatedRun(
        Case("calm", 8, 4, 0, (), mode, changes={"federate.sample": sample}, **options)
    )


def owners(process):
    return [[each.manifest.owner for each in c.contributions] for c in process.closed.values()]


@pytest.mark.thorough
@pytest.mark.parametrize(("mode", "sample"), [("auto", 3), ("swarm", 0.35)])
def test_every_round_has_the_drawn_members_and_every_sum_has_all(mode, sample):
    run = sampled(mode, sample, makes_sums=True)
    assert run.run().violation == ""
    for process in run.network.running():
        assert owners(process) == DRAWN
        for close in process.closed.values():
            assert (close.closed_by, close.absentees.absent) == ("complete", ())
            assert close.absentees.expected == 3


@pytest.mark.thorough
@pytest.mark.parametrize("mode", ["auto", "swarm"])
@pytest.mark.parametrize("is_drawn", [True, False])
def test_a_dead_member_does_not_stall_a_round(mode, is_drawn):
    victim = min(each for each in VECTORS["members"] if (each in DRAWN[0]) == is_drawn)
    run = sampled(mode)
    run.checker.open_faults += 1
    run.network.run_until(lambda: sum(p.round for p in run.network.running()) == 8, 10.0)
    run.network.kill(victim)
    run.checker.conditions_changed()
    assert run.run().violation == ""
    for process in run.network.running():
        assert owners(process)[0] == [each for each in DRAWN[0] if each != victim]
        assert process.closed_at[1] < WINDOW
        assert len(owners(process)[-1]) == 3


@pytest.mark.first_level
@pytest.mark.thorough
@pytest.mark.parametrize("mode", ["auto", "swarm"])
@pytest.mark.parametrize("survivors", [0, 1])
def test_a_round_ends_although_too_few_drawn_members_are_left_for_a_quorum(mode, survivors):
    run = sampled(mode)
    run.checker.open_faults += 1
    run.network.run_until(lambda: sum(p.round for p in run.network.running()) == 8, 10.0)
    for victim in DRAWN[0][survivors:]:
        run.network.kill(victim)
    run.checker.conditions_changed()
    assert run.run().violation == ""
    for process in run.network.running():
        assert owners(process)[0] == DRAWN[0][:survivors]
        assert process.closed_at[1] < 2 * WINDOW
        assert len(owners(process)[-1]) == 3


@pytest.mark.first_level
@pytest.mark.thorough
def test_a_drawn_member_that_has_lost_its_update_with_its_disk_goes_on():
    case = Case(
        "churn", 4, 3, 100050, None, "auto", changes={"federate.sample": 3}, makes_sums=True
    )

    assert "wipe" in {fault.kind for fault in case.all_faults()}
    assert SimulatedRun(case).run().violation == ""

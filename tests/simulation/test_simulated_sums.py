"""Whole runs with secure sums on virtual time. The invariants check each sum that is opened."""

import pytest

from p2pfl_torrent import ConfigError
from p2pfl_torrent.core.secure_sums.masked_files import OpenedList
from simulation.__main__ import repeat_command
from simulation.fault_injector import Fault
from simulation.simulated_run import CHUNKS, Case, SimulatedRun


def finished(case: Case) -> SimulatedRun:
    run = SimulatedRun(case)
    assert run.run().violation == ""
    return run


def secure(peers: int, rounds: int, *faults: Fault) -> Case:
    return Case("calm", peers, rounds, 0, faults, "reduce", secure_sums=True)


def sum_sizes(run: SimulatedRun, round: int) -> list[int]:
    """The number of updates in each sum of a round that was opened."""
    opened = run.checker._invariants.opened_sums
    return [len(updates) for (number, _), updates in opened.items() if number == round]


def models(run: SimulatedRun) -> set[bytes]:
    return {process.life.base_hash for process in run.network.running()}


def test_without_faults_every_sum_has_every_update() -> None:
    run = finished(secure(5, 2))
    assert sum_sizes(run, 1) == sum_sizes(run, 2) == [5] * CHUNKS
    assert len(models(run)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gone", "crash"])
def test_a_member_may_die_at_any_moment_of_a_round(kind: str) -> None:
    sizes = set()
    for tenths in range(30, 80, 4):
        run = finished(secure(4, 3, Fault(tenths / 10, kind, 0.5, 0.5)))
        assert len(sum_sizes(run, 1)) >= CHUNKS // 2  # it may take chunks that it leads with it
        assert len(sum_sizes(run, 3)) == CHUNKS
        assert len(models(run)) == 1
        sizes.update(sum_sizes(run, 1))
    assert sizes == {3, 4}


@pytest.mark.first_level
@pytest.mark.thorough
def test_too_few_members_wait_for_the_others_instead_of_training_alone() -> None:
    run = SimulatedRun(secure(5, 6, Fault(9.0, "crash", 0.9, 60.0), Fault(9.1, "crash", 0.9, 60.0)))
    run.network.run(20.0)
    peer = run.network.running()[-1]
    trainings: list[int] = []
    model_trained = run.checker.model_trained

    def count_training(process, model):
        if process is peer:
            trainings.append(process.round)
        model_trained(process, model)

    run.checker.model_trained = count_training
    assert run.run().violation == ""
    assert len(trainings) == len(set(trainings)) > 0
    assert len(sum_sizes(run, 6)) == CHUNKS


@pytest.mark.slow
@pytest.mark.parametrize("scenario", ["churn", "partition", "halves", "remnant", "farewell"])
def test_faults_break_no_invariant(scenario: str) -> None:
    runs = [finished(Case(scenario, n, 5, n, None, "reduce", secure_sums=True)) for n in (3, 5, 7)]
    assert any(sum_sizes(run, 5) for run in runs)


def test_the_invariants_notice_a_wrong_sum(monkeypatch: pytest.MonkeyPatch) -> None:
    unmasked_sum = OpenedList.unmasked_sum

    def off_by_one(opened, files):
        total = unmasked_sum(opened, files)
        total[0] += 1
        return total

    monkeypatch.setattr(OpenedList, "unmasked_sum", off_by_one)
    assert "is wrong" in SimulatedRun(secure(3, 1)).run().violation


def test_the_command_that_repeats_a_run_has_the_option() -> None:
    assert repeat_command(secure(3, 1)).endswith("--mode reduce --secure-sums")


def test_cases_that_secure_sums_do_not_have_are_refused() -> None:
    with pytest.raises(ConfigError, match="mode: reduce"):
        Case("calm", 5, 1, 0, secure_sums=True)
    with pytest.raises(ConfigError, match="no fault join"):
        secure(5, 1, Fault(1.0, "join", 0.0, 0.0))

"""Members have the same record at the moment at which they leave."""

import pytest

from simulation.fault_injector import Fault
from simulation.simulated_run import Case, SimulatedRun

FAULTS = (
    Fault(8.0, "crash", 0.3, 9.0),
    Fault(14.0, "join", 0.0, 0.0),
    Fault(20.0, "cut", 0.6, 25.0),
    Fault(52.0, "wipe", 0.5, 3.0),
)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["auto", "swarm"])
def test_after_kills_a_partition_and_a_late_joiner(mode):
    run = SimulatedRun(Case("farewell", 5, 16, 0, FAULTS, mode))
    assert run.run().violation == ""
    first, *others = (list(keeper.record) for keeper in run.study.keepers.values())
    assert others == [first] * 5
    assert {signed.entry.round for signed in first if signed.entry.counted} == set(range(1, 17))
    last = run.network.process("p000").life.base_hash
    assert len(run.study.keepers["p000"].record.signers(16, last)) == 6


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"mode": "reduce", "group_size": 5}, {"mode": "swarm"}])
def test_among_more_members_than_each_one_asks(options):
    run = SimulatedRun(Case("farewell", 20, 2, 0, (), **options))
    assert run.run().violation == ""
    assert run.study.differing_records(run.network.nodes) is None
    assert run.study.keepers["p000"].record.size == 40

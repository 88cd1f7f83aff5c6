"""Runs that have found a fault, and two that the checker once took for failures.

Settings and faults are written out, so that the cases stay the same when seeds draw other things.
"""

import pytest

from p2pfl_torrent.core.exchange import waiting
from simulation import simulated_run
from simulation.fault_injector import parse_fault
from simulation.seed_runner import run
from simulation.simulated_run import Case, SimulatedRun

SECURE = {"mode": "reduce", "secure_sums": True}
RECYCLED = {"bittorrent.fill": "recycle"}
CORRECTED = {"federate.drift_correction": "auto"}


def three_sites(scenario, seed, faults, *, rounds=3, chunks=2, **options):
    parsed = tuple(map(parse_fault, faults.split(",")))
    return Case(
        scenario,
        3,
        rounds,
        seed,
        parsed,
        chunks=chunks,
        deadline=False,
        spares_peers=False,
        **options,
    )


@pytest.mark.first_level
@pytest.mark.thorough
@pytest.mark.parametrize(
    "case",
    [
        pytest.param(
            three_sites(
                "churn",
                50368,
                "9.18 jump 0.225 39.12,9.89 freeze 0.603 11.13,"
                "10.4 crash 0.061 10.13,12.26 gone 0.681 0",
                absence_timeout=900,
                makes_sums=True,
                changes={"federate.aggregator": "nesterov", **RECYCLED, **CORRECTED},
                **SECURE,
            ),
            id="50368",
        ),
        pytest.param(
            three_sites(
                "midway",
                51936,
                "6.3 outage 0.338 29.32,18.04 stop 0.389 23.25,23.37 leave 0.7 0",
                absence_timeout=900,
                **SECURE,
            ),
            id="51936",
        ),
        pytest.param(
            three_sites(
                "midway",
                51063,
                "20.9 freeze 0.703 1.51,26.19 crash 0.53 25.27,26.91 gone 0.7 0",
                makes_sums=True,
                changes=RECYCLED,
                **SECURE,
            ),
            id="51063",
        ),
    ],
)
def test_secure_sums_end_if_one_site_restarts_while_another_goes_for_good(case):
    assert run(case).violation == ""


WIPED = three_sites(
    "churn",
    51476,
    "1.75 freeze 0.487 13.08,14.87 crash 0.788 22.02,15.99 door 0.678 0,"
    "17.85 wipe 0.434 15.15,18.54 crash 0.37 0.7,19.18 leave 0.751 0",
    rounds=5,
    mode="auto",
)


@pytest.mark.thorough
def test_a_wiped_peer_signs_again_if_the_only_copy_of_its_update_has_left(monkeypatch):
    for module in (waiting, simulated_run):  # these faults need rounds that go on without a site
        monkeypatch.setattr(module, "SHORT_PATIENCE", 0.0)
    simulated = SimulatedRun(WIPED)
    assert simulated.run().violation == ""
    leaver, wiped, other = map(simulated.network.process, ("p000", "p001", "p002"))
    assert leaver.has_left
    assert leaver.round == 0  # it was still joining, so it has offered the copy to nobody
    assert leaver.machine.registry.find(wiped.name, 3)
    assert wiped.has_finished
    assert other.has_finished
    assert not other.banned


DESERTED = three_sites(
    "absence",
    50318,
    "80.18 crash 0.989 156.57,261.82 freeze 0.903 27.68,425.73 outage 0.926 101.25",
    chunks=8,
    go_on_after=100,
    makes_sums=True,
    changes={"federate.overlap": True, **CORRECTED},
    **SECURE,
)


@pytest.mark.thorough
def test_a_restarted_peer_resumes_the_round_in_which_the_others_have_stopped():
    simulated = SimulatedRun(DESERTED)
    assert simulated.run().violation == ""
    for peer in simulated.network.nodes.values():
        assert peer.round == 1
        assert peer.has_left
        assert not peer.disk.finished  # no average was made of too few updates

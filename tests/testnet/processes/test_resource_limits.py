"""Applying limits to peers that have started, and comparing them with the system's."""

import io
from dataclasses import replace
from pathlib import Path

import pytest
from rich.console import Console

from p2pfl_torrent.core.user_events import RoundFinished
from p2pfl_torrent.runlog.history.fleet import FleetPeer
from p2pfl_torrent.runlog.history.live_run import LiveRun
from testnet.backends import ProcessStatus
from testnet.faults.fleet_faults import FaultApplier
from testnet.faults.timeline import Action
from testnet.plans.plan import Limits
from testnet.processes.resource_limits import LimitCheck, LimitEnforcer, compare_limits
from testnet.runs.run_directory import RunDir
from testnet.runs.summary import RunOutcome, failure_reason, print_results
from testnet.testnet_errors import BackendError
from tests.runlog.view.swarms import report
from tests.testnet.plans import a_plan
from tests.testnet.recording import RecordingBackend

WANTED = Limits(cpus=0.5, memory=1 << 30, pids=100)
ONE = ("peer-1",)
UP = "/ip4/127.0.0.1/tcp/4001/p2p/12D3\n"


@pytest.mark.parametrize(
    ("found", "wrong"),
    [
        (WANTED, ()),
        (replace(WANTED, cpus=0.5004, memory=(1 << 30) - 4096), ()),  # quotas and pages are rounded
        (replace(WANTED, cpus=0.52), ("peer-1 has 0.52 cores instead of 0.5 cores.",)),
        (replace(WANTED, cpus=None), ("peer-1 has no limit of cores instead of 0.5 cores.",)),
        (
            replace(WANTED, memory=1 << 29),
            ("peer-1 has 537 MB of memory instead of 1.07 GB of memory.",),
        ),
        (
            Limits(cpus=0.5),
            (
                "peer-1 has no limit of memory instead of 1.07 GB of memory.",
                "peer-1 has no limit of processes instead of 100 processes.",
            ),
        ),
    ],
)
def test_differences_are_described(found: Limits, wrong: tuple[str, ...]) -> None:
    assert compare_limits("peer-1", "phone", WANTED, found).wrong == wrong


def test_an_unwanted_limit_is_a_difference() -> None:
    assert compare_limits("peer-1", "phone", Limits(), Limits()).wrong == ()
    [sentence] = compare_limits("peer-1", "phone", Limits(), Limits(cpus=1)).wrong
    assert sentence == "peer-1 has 1 cores instead of no limit of cores."


class Bench:
    """Two peers with a back end that records its calls."""

    def __init__(self, path: Path, *, limited: bool = True) -> None:
        self.run = RunDir(path)
        self.backend = RecordingBackend(replace(a_plan(2), limited=limited), path)
        self.faults = FaultApplier(self.run, self.backend)
        self.limiter = LimitEnforcer(self.run, self.backend, self.faults)
        for peer in self.backend.plan.peers:
            self.run.log(peer.name).parent.mkdir(parents=True)

    def up(self, node: str) -> None:
        with self.run.log(node).open("a") as log:
            log.write(UP)

    def look(self) -> list[LimitCheck]:
        return list(self.limiter.limit_started())


@pytest.fixture
def bench(tmp_path: Path) -> Bench:
    return Bench(tmp_path)


def test_a_started_peer_is_limited_once(bench: Bench) -> None:
    for node in ("peer-1", "peer-2"):
        bench.limiter.started(node)
    assert bench.look() == []
    bench.up("peer-2")
    [figures] = bench.look()
    assert (figures.place, figures.device, figures.wrong) == ("peer-2", "phone", ())
    assert figures.wanted == figures.found == Limits(cpus=0.5, memory=1 << 30)
    assert bench.limiter.starting_peers == ONE
    assert bench.look() == []
    assert bench.backend.told() == [("limit", "peer-2", 0.5)]


def test_a_restarted_peer_is_limited_as_active_faults_need_it(
    bench: Bench,
) -> None:
    bench.up("peer-1")  # its first start
    for action in (
        Action("k", "kill", ONE),
        Action("c", "cpu_throttle", ("peer-1", "peer-2"), value=0.1),
        Action("o", "cpu_throttle", ("peer-2",), value=0.05),
        Action("k", "start", ONE),
    ):
        bench.limiter.apply(action, "timeline")
    assert bench.look() == []
    bench.faults.apply(Action("d", "cpu_throttle", ONE, value=0.2), "hand")
    bench.up("peer-1")
    [figures] = bench.look()
    assert figures.wanted.cpus == 0.2  # the other fault began while it was dead
    assert figures.wrong == ()


def test_a_failed_start_is_not_waited_for(bench: Bench) -> None:
    [refused] = bench.limiter.apply(Action("s", "start", ONE), "hand")
    assert not refused.ok
    assert bench.limiter.starting_peers == ()


def test_a_limit_that_the_system_changed_is_reported(bench: Bench) -> None:
    bench.limiter.started("peer-1")
    bench.up("peer-1")
    bench.backend.read_limits = lambda node: Limits(cpus=2.0, memory=1 << 30)  # type: ignore[method-assign]
    [figures] = bench.look()
    assert figures.wrong == ("peer-1 has 2 cores instead of 0.5 cores.",)


@pytest.mark.parametrize("limited", [True, False])
def test_refused_limits_are_wrong_unless_the_plan_said_so(tmp_path: Path, limited: bool) -> None:
    bench = Bench(tmp_path, limited=limited)
    bench.backend.refuses.add("limit")
    bench.limiter.started("peer-1")
    bench.up("peer-1")
    [figures] = bench.look()
    assert figures.found is None
    assert figures.wrong == (("peer-1 is not limited: limit is refused.",) if limited else ())
    assert figures.unheld == ("" if limited else "limit is refused.")


def test_a_peer_that_has_ended_is_not_checked(bench: Bench) -> None:
    bench.limiter.started("peer-1")
    bench.up("peer-1")
    bench.backend.refuses.add("limit")
    bench.backend.states["peer-1"] = ProcessStatus("exited", 0)
    assert bench.look() == []
    assert bench.limiter.starting_peers == ()


def test_an_unreachable_engine_is_an_error(bench: Bench) -> None:
    def gone() -> dict[str, ProcessStatus]:
        raise BackendError("The engine is gone.")

    bench.limiter.started("peer-1")
    bench.up("peer-1")
    bench.backend.refuses.add("limit")
    bench.backend.status = gone  # type: ignore[method-assign]
    with pytest.raises(BackendError, match="The engine is gone"):
        bench.look()


def figures(node: str, *wrong: str, unheld: str = "") -> LimitCheck:
    return LimitCheck(node, "phone", WANTED, None, wrong, unheld)


def concluded(outcome: RunOutcome) -> tuple[str | None, str]:
    """Return why the run has failed, and what is printed about it."""
    seats = [FleetPeer(f"peer-{number}", "phone", f"peers/peer-{number}/run") for number in (1, 2)]
    state = LiveRun("run", "full", 1, seats)
    for seat in seats:
        state.handle_event(seat.label, RoundFinished(report(1, next_round=2)))
    outcome.exit_codes = {seat.label: 0 for seat in seats}
    console = Console(file=io.StringIO(), width=120)
    print_results(console, state, outcome, [])
    assert isinstance(console.file, io.StringIO)
    return failure_reason(state, outcome), console.file.getvalue()


def test_a_run_with_other_limits_than_planned_has_failed() -> None:
    wrong = [
        figures("peer-1", "A is wrong.", "And B."),
        figures("peer-2", "C is."),
        figures("peer-1"),
    ]
    problem, told = concluded(RunOutcome(limits=wrong))
    assert problem == "A is wrong, and 1 more like it."
    assert "Limits differ from the plan: A is wrong, and 1 more like it." in told
    assert told.count("finished, with other limits") == 2


def test_a_run_without_limits_succeeds_if_the_plan_said_so() -> None:
    why = "This user may make no control groups."
    problem, told = concluded(RunOutcome(limits=[figures("peer-1", unheld=why)]))
    assert problem is None
    assert f"1 peer ran without the limits of its device: {why}" in told
    assert "with other limits" not in told
    assert "limits" not in concluded(RunOutcome(limits=[figures("peer-1")]))[1]

"""Applying faults: the calls to the back end, and the log."""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from testnet.backends import ProcessStatus
from testnet.faults import clocks, limited_disks
from testnet.faults.fleet_faults import FaultApplier, describe_action, format_peers, read_records
from testnet.faults.timeline import Action
from testnet.runs.run_directory import RunDir
from tests.testnet.plans import a_plan
from tests.testnet.recording import RecordingBackend

ONE = ("peer-1",)


class Bench:
    """Create the files of a run of three peers without starting it."""

    def __init__(self, path: Path, shaping: str = "rates") -> None:
        plan = replace(a_plan(3), shaping=shaping)  # type: ignore[arg-type]
        self.run = RunDir(path)
        self.backend = RecordingBackend(plan, path)
        self.faults = FaultApplier(self.run, self.backend)

    def do(self, *actions: Action) -> list[tuple[object, ...]]:
        for action in actions:
            self.faults.apply(action, "timeline")
        return self.backend.told()


@pytest.fixture
def bench(tmp_path: Path) -> Bench:
    return Bench(tmp_path)


def test_overlapping_faults_end_one_by_one(bench: Bench) -> None:
    slow, lossy = (
        Action("a", "slow_link", ONE, value=0.5),
        Action("b", "lossy_link", ONE, value=0.1),
    )
    assert bench.do(slow) == [("shape", "peer-1", 5e5, 0.0)]
    assert bench.do(lossy) == [("shape", "peer-1", 5e5, pytest.approx(0.1))]
    assert bench.do(replace(slow, ends=True)) == [("shape", "peer-1", 1e6, pytest.approx(0.1))]
    assert bench.do(replace(lossy, ends=True)) == [("shape", "peer-1", 1e6, 0.0)]


def test_a_partition_blocks_both_sides_until_it_heals(bench: Bench) -> None:
    cut = Action("a", "partition", ONE, ("peer-2",))
    assert bench.do(cut) == [("cut", "peer-1", "peer-2"), ("cut", "peer-2", "peer-1")]
    assert bench.do(Action("h", "heal", ())) == [("cut", "peer-1"), ("cut", "peer-2")]
    assert bench.do(replace(cut, ends=True)) == []  # it is over already, so nothing is logged
    assert [record.what for record in read_records(bench.run)] == ["partition", "heal"]


def test_a_frozen_peer_thaws_before_other_changes(bench: Bench) -> None:
    assert bench.do(Action("a", "freeze", ONE)) == [("freeze", "peer-1")]
    assert bench.do(Action("a", "freeze", ONE, ends=True)) == [("thaw", "peer-1")]


def test_a_restarted_peer_is_affected_by_active_faults(bench: Bench) -> None:
    bench.do(Action("k", "kill", ONE))
    slow = Action("a", "slow_link", ("peer-1", "peer-2"), value=0.5)
    assert bench.do(slow) == [("shape", "peer-2", 5e5, 0.0)]
    bench.do(
        Action("b", "partition", ("peer-3",), ONE), Action("c", "cpu_throttle", ONE, value=0.1)
    )
    assert bench.do(Action("k", "start", ONE)) == [
        ("start", "peer-1"),
        ("shape", "peer-1", 1e6, 0.0),  # the later fault had no effect while the peer was dead
        ("cut", "peer-1", "peer-3"),
    ]
    bench.faults.apply_limits("peer-1")
    assert bench.backend.told() == [("limit", "peer-1", 0.5)]


def test_a_refused_fault_is_logged_and_not_active(bench: Bench) -> None:
    bench.backend.refuses.add("freeze")
    [refused] = bench.faults.apply(Action("a", "freeze", ("peer-1", "peer-2")), "hand")
    assert not refused.ok
    assert refused.peers == ("peer-1", "peer-2")
    assert refused.text == "peer-1..2: freeze failed: freeze is refused"
    assert read_records(bench.run) == [refused]
    assert bench.do(Action("a", "freeze", ("peer-1", "peer-2"), ends=True)) == []


def test_the_log_says_for_which_peers_a_fault_failed(bench: Bench) -> None:
    bench.backend.states["peer-2"] = ProcessStatus("exited", 0)
    refused, done = bench.faults.apply(Action("a", "kill", ("peer-1", "peer-2")), "timeline")
    assert (done.ok, done.peers, done.text) == (True, ONE, "killed peer-1")
    assert (refused.ok, refused.text) == (False, "peer-2: kill failed: peer-2 is not running")
    bench.do(Action("s", "start", ("peer-3",)))
    assert read_records(bench.run)[-1].text == "peer-3: start failed: peer-3 is running already"


def test_another_process_can_end_a_fault(bench: Bench) -> None:
    bench.do(Action("a", "slow_link", ONE, value=0.5))
    other = FaultApplier(bench.run, bench.backend)
    other.apply(Action("b", "slow_link", ONE, value=0.5), "hand")
    assert bench.backend.told() == [("shape", "peer-1", 2.5e5, 0.0)]
    assert [record.by for record in read_records(bench.run)] == ["timeline", "hand"]


def test_faults_that_were_never_due_are_logged_as_failed(bench: Bench) -> None:
    bench.faults.log_missed([Action("a", "slow_link", ONE, value=0.5)])
    [record] = read_records(bench.run)
    assert (record.ok, record.by, record.peers) == (False, "timeline", ONE)
    assert record.text == "peer-1: slow_link failed: the fleet had finished"
    assert bench.do(Action("b", "slow_link", ONE, value=0.5)) == [("shape", "peer-1", 5e5, 0.0)]


def test_a_fault_restarts_only_peers_that_it_killed(bench: Bench) -> None:
    bench.backend.states["peer-2"] = ProcessStatus("exited", 0)  # it has finished
    both = ("peer-1", "peer-2")
    assert bench.do(Action("r", "kill", both), Action("r", "start", both)) == [
        ("kill", "peer-1"),
        ("start", "peer-1"),
        ("shape", "peer-1", 1e6, 0.0),
        ("cut", "peer-1"),
    ]
    refused, done = read_records(bench.run)[-2:]
    assert refused.text == "peer-2: start failed: peer-2 had ended by itself"
    assert (done.ok, done.peers) == (True, ONE)


def test_a_drained_peer_that_cannot_be_killed_gets_a_full_battery(bench: Bench) -> None:
    both = ("peer-1", "peer-2")
    drain = Action("d", "battery_drain", both, value=0.1)
    bench.do(drain)
    bench.backend.refuses.add("kill")
    assert bench.do(Action("d", "kill", both), replace(drain, ends=True))[0] == (
        ("shape", "peer-1", 1e6, 0.0)
    )
    bench.backend.refuses.clear()
    bench.do(drain, Action("d", "kill", ONE))
    assert bench.do(replace(drain, ends=True)) == [
        ("shape", "peer-2", 1e6, 0.0),
        ("limit", "peer-2", 0.5),
    ]


def test_an_incomplete_log_line_is_skipped(bench: Bench) -> None:
    bench.do(Action("a", "slow_link", ONE, value=0.5))
    with bench.run.fault_log.open("ab") as file:
        file.write(b'{"t":1.0,"what":"freeze","peers":["pe\xff')
    assert bench.do(Action("b", "slow_link", ONE, value=0.5)) == [("shape", "peer-1", 2.5e5, 0.0)]
    assert [record.fault for record in read_records(bench.run)] == ["a", "b"]


def test_links_that_are_not_shaped_are_not_shaped_again(tmp_path: Path) -> None:
    bench = Bench(tmp_path, shaping="none")
    assert bench.do(Action("k", "kill", ONE), Action("k", "start", ONE)) == [
        ("kill", "peer-1"),
        ("start", "peer-1"),
    ]


@pytest.mark.parametrize(("over", "left"), [(False, ("peer-3",)), (True, ())])
def test_partitions_are_restored_without_shaped_links(
    tmp_path: Path, over: bool, left: tuple[str, ...]
) -> None:
    bench = Bench(tmp_path, shaping="none")
    cut = Action("c", "partition", ("peer-3",), ONE)
    bench.do(Action("k", "kill", ONE), cut, *([replace(cut, ends=True)] if over else []))
    assert bench.do(Action("k", "start", ONE)) == [("start", "peer-1"), ("cut", "peer-1", *left)]


def test_the_machines_own_disk_is_never_filled(bench: Bench) -> None:
    [record] = bench.faults.apply(Action("a", "disk_full", ONE), "hand")
    assert not record.ok
    assert "has no size limit" in record.text


@pytest.mark.netns
@pytest.mark.skipif(os.geteuid() != 0, reason="only root mounts")
def test_a_disk_of_limited_size_is_filled_and_freed(bench: Bench) -> None:
    planned = bench.backend.plan.peer("peer-1")
    limited_disks.mount(bench.run, [replace(planned, limits=replace(planned.limits, disk=1 << 20))])
    try:
        state = bench.run.state("peer-1")
        bench.do(Action("a", "disk_full", ONE))
        with pytest.raises(OSError, match="No space left"):
            (state / "more").write_bytes(b"x" * 4096)
        (state / "more").unlink()
        bench.do(Action("a", "disk_full", ONE, ends=True))
        (state / "more").write_bytes(b"x" * 4096)
        assert limited_disks.mounted(bench.run) == [state]
    finally:
        limited_disks.unmount(bench.run)
    assert limited_disks.mounted(bench.run) == []


@pytest.mark.skipif(clocks.library() is None, reason="libfaketime is not installed")
def test_a_clock_is_wrong_during_the_fault(bench: Bench) -> None:
    clocks.prepare(bench.run, "peer-1", "process")
    environment = {**os.environ, **clocks.environment(bench.run, "peer-1", bench.backend)}
    tell = "import sys, time\nfor _ in sys.stdin: print(time.time(), time.monotonic(), flush=True)"
    pipe = subprocess.PIPE
    command = [sys.executable, "-c", tell]
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, env=environment) as process:
        assert process.stdin is not None
        assert process.stdout is not None

        def clock() -> tuple[float, float]:
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write(b"\n")
            process.stdin.flush()
            wall, monotonic = process.stdout.readline().split()
            return float(wall), float(monotonic)

        before = clock()
        bench.do(Action("a", "clock_skew", ONE, value=3600.0))
        during = clock()
        bench.do(Action("a", "clock_skew", ONE, ends=True))
        after = clock()
        process.stdin.close()
    assert during[0] - before[0] == pytest.approx(3600, abs=60)
    assert after[0] - before[0] == pytest.approx(0, abs=60)
    assert during[1] - before[1] < 60


def test_changing_an_unprepared_clock_is_an_error(bench: Bench) -> None:
    [record] = bench.faults.apply(Action("a", "clock_skew", ONE, value=5.0), "hand")
    assert "name the peer in a clock_skew fault of the fleet's file" in record.text


def test_peers_are_listed_as_ranges() -> None:
    assert format_peers(["peer-1", "peer-2", "peer-3", "peer-7"]) == "peer-1..3, peer-7"
    assert format_peers(["peer-2", "peer-1", "bootstrap"]) == "peer-1..2, bootstrap"
    assert format_peers([]) == "nobody"
    assert describe_action(Action("a", "partition", ONE, ("peer-2", "peer-3")), ONE) == (
        "cut peer-1 off from peer-2..3"
    )

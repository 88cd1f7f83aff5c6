import argparse
import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from benchmarks.speed import average
from benchmarks.speed.compare import Results
from benchmarks.systems.child import OPEN, SystemTask, cpu_seconds_with_children
from benchmarks.systems.environments import Environment, PreparationError, prepare
from benchmarks.systems.mean import is_mean
from benchmarks.systems.measurement import RoundTiming


def laps(*seconds: float, equal: bool = True) -> list[dict[str, RoundTiming]]:
    return [{OPEN: RoundTiming(each, each, None, 2.0, 0, None, equal)} for each in seconds]


def test_a_ratio_is_the_median_of_the_repeats_ratios() -> None:
    results = Results({"ours": laps(4.0, 6.0, 5.0), "gloo": laps(1.0, 2.0, 10.0)})
    assert average.result_of(results) == {
        "systems": {
            "ours": {"seconds": [4.0, 6.0, 5.0], "cpu_seconds": 2.0, "wrong_repeats": 0},
            "gloo": {"seconds": [1.0, 2.0, 10.0], "cpu_seconds": 2.0, "wrong_repeats": 0},
        },
        "ratios": {"ours_over_gloo": 3.0},
        "models_equal": True,
        "missing": {},
    }


def test_a_missing_system_has_no_ratio_and_a_reason() -> None:
    results = Results({"ours": laps(4.0)}, {"hivemind": "it cannot be installed."})
    assert average.ratios(results.laps) == {}
    assert average.table(results)[-1] == "hivemind is missing: it cannot be installed."


def test_a_wrong_average_of_ours_is_reported() -> None:
    results = Results({"gloo": laps(1.0), "ours": laps(4.0, equal=False)})
    assert not average.models_equal(results)
    assert average.table(results)[-1].endswith("WRONG")


def test_another_systems_wrong_repeat_enters_no_ratio_and_does_not_count_against_ours() -> None:
    results = Results({"ours": laps(4.0, 4.0), "hivemind": laps(0.1, equal=False) + laps(2.0)})
    assert average.ratios(results.laps) == {"ours_over_hivemind": 2.0}
    assert average.models_equal(results)
    assert average.table(results)[-1].endswith("WRONG")


def test_the_error_for_an_unknown_system_lists_all() -> None:
    with pytest.raises(argparse.ArgumentTypeError, match="called mpi: use ours, floor, gloo"):
        average.chosen("ours,mpi")


def test_only_the_average_of_all_updates_is_right(tmp_path: Path) -> None:
    for index in range(2):
        np.full(3, index, np.float32).tofile(tmp_path / f"update-{index}.bin")
    task = SystemTask(0, 2, "full", str(tmp_path), "")
    assert is_mean(task, np.full(3, 0.5, np.float32))
    assert not is_mean(task, np.array([0.5, 0.5, 0.501], np.float32))
    assert not is_mean(task, np.array([0.5, 0.5, np.nan], np.float32))


@pytest.mark.thorough
def test_the_cpu_time_of_a_running_child_counts() -> None:
    before = cpu_seconds_with_children()
    busy = "import time\nwhile time.process_time() < 0.3: pass\nprint(flush=True)\ninput()"
    with subprocess.Popen(
        [sys.executable, "-c", busy], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        assert child.stdout is not None
        child.stdout.readline()
        assert cpu_seconds_with_children() - before > 0.25
        child.communicate(b"\n")


def test_an_environment_without_a_package_that_it_borrows_is_an_error(tmp_path: Path) -> None:
    environment = Environment("other", (), (11,), borrows=("no_such_package",))
    with pytest.raises(PreparationError, match="other needs no_such_package, which is not"):
        prepare(environment, tmp_path)


@pytest.mark.slow
@pytest.mark.quiet
def test_two_peers_average_with_ours_the_floor_and_gloo(tmp_path: Path) -> None:
    file = tmp_path / "result.json"
    command = "--peers 2 --megabytes 0.1 --repeats 1 --systems ours,floor,gloo --json"
    assert average.main([*command.split(), str(file)]) == 0
    result = json.loads(file.read_text(encoding="utf-8"))
    assert result["missing"] == {}
    assert result["models_equal"]
    assert result["ratios"].keys() == {"ours_over_floor", "ours_over_gloo"}
    assert 0 < result["messages_per_round"] < result["calls_per_round"]

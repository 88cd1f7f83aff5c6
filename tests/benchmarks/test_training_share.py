"""The benchmark of the share of a run that a site spends training."""

import json
import subprocess
import sys

import pytest

from benchmarks.harness.timed_sites import RunTimes
from benchmarks.speed import training_share


def test_the_share_is_that_of_a_hundred_rounds_with_their_start_and_end():
    run = RunTimes(7, [20, 15, 12, 11, 13, 32], unused=0, models_equal=True, exact=[], picture="")

    figures = training_share.summarize(run, training=10)

    whole = 7 + 20 + 15 + 97 * 12 + 32
    assert figures == {"start": 7, "wait": 2, "last_wait": 22, "percent_training": 1e5 / whole}


@pytest.mark.slow
def test_a_small_run_on_loopback_trains_and_waits():
    options = "--cases adapter --links loopback --megabytes 0.1 --steps 2 --rounds 2 --repeats 1"
    command = [sys.executable, "-m", "benchmarks", "training_share", *options.split()]

    (row,) = json.loads(subprocess.check_output([*command, "--json", "-"]))["rows"]

    assert row["training"] == 0.6
    assert min(row["wait"], row["last_wait"]) > 0
    assert 0 < row["percent_training"] < 100

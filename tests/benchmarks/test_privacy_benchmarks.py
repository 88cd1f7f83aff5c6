"""The benchmarks ``secure_sums`` and ``noise``."""

import json
from pathlib import Path
from random import Random

import numpy as np
import pytest

from benchmarks import noise
from benchmarks.speed import secure_sums


@pytest.mark.slow
@pytest.mark.quiet
def test_secure_sums_give_the_average_for_little_more_traffic(tmp_path: Path) -> None:
    sizes = ["--peers", "3", "--megabytes", "2", "--repeats", "1"]
    systems = ["--systems", "reduce", "secure_sums"]
    assert secure_sums.main([*sizes, *systems, "--json", str(tmp_path / "result")]) == 0
    plain, secure = json.loads((tmp_path / "result").read_text())["systems"]
    least = 2 * 2 * 2e6  # each of two other peers sends its chunks and receives the averages
    assert least <= plain["bytes_received"] < 2 * least
    assert least <= secure["bytes_received"] < 2 * least


@pytest.mark.parametrize(
    ("way", "variance"),
    [("server", 1), ("secure_all", 10 / 9), ("secure", 10 / 6), ("local", 10)],
)
def test_each_way_adds_its_amount_of_noise(way: str, variance: float) -> None:
    start, rng = np.zeros(noise.SPEC.tensors[0].shape), Random(0)
    sums = [10 * noise.average(way, start, [start] * 10, 2.0, rng) for _ in range(20)]
    assert np.var(sums) == pytest.approx(4 * variance, rel=0.04)


def test_the_multiplier_is_that_of_dp_accounting() -> None:
    assert noise.multiplier_for(7.9903, 10) == pytest.approx(1.9, rel=1e-3)

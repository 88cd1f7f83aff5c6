"""The benchmark `aggregate`: both ways of averaging give the same result."""

import json
from pathlib import Path

import numpy as np
import pytest

from benchmarks.speed import aggregate


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["fedavg", "fedadam"])
def test_both_ways_lead_to_the_same_bits(tmp_path: Path, name: str) -> None:
    file = tmp_path / "result.json"
    arguments = ["--updates", "3", "--megabytes", "0.5", "--repeats", "1", "--json", str(file)]
    assert aggregate.main([*arguments, "--aggregator", name]) == 0
    result = json.loads(file.read_text())
    assert {"gb_per_s", "numpy_gb_per_s", "ratio", "rss_peak_mb"} <= result.keys()


def test_a_different_result_is_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    def biased(loaded: object) -> dict[str, object]:
        return {f"layer{k}.weight": np.zeros((1000, 6), np.float32) for k in range(20)}

    monkeypatch.setattr(aggregate, "sum_by_numpy", biased)
    assert aggregate.main(["--updates", "2", "--megabytes", "0.48", "--repeats", "1"]) == 1

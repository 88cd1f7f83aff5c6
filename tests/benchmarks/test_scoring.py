"""The benchmark `scoring`: every method is measured."""

import json
from pathlib import Path

import pytest

from benchmarks.speed import scoring


# On the CPU, torch warns that it has no batched rule for the backward pass of attention.
@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore:There is a performance drop:UserWarning")
def test_every_method_is_measured_on_every_model(tmp_path: Path) -> None:
    file = tmp_path / "result.json"
    assert scoring.main(["--steps", "2", "--repeats", "1", "--json", str(file)]) == 0
    shares = json.loads(file.read_text())["shares"]
    assert shares.keys() == scoring.MODELS.keys()
    for row in shares.values():
        assert set(row) == set(scoring.METHODS)
        assert all(share > 0 for share in row.values())

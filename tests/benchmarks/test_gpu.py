import json
from pathlib import Path

import pytest

from benchmarks.speed import gpu


@pytest.mark.slow
def test_a_tiny_model_is_timed_alone_and_in_a_swarm(tmp_path: Path) -> None:
    pytest.importorskip("transformers")
    file = tmp_path / "result.json"
    assert gpu.main(["--model", "tiny", "--steps", "2", "--json", str(file)]) == 0
    result = json.loads(file.read_text(encoding="utf-8"))
    assert [row["step_ms"] > 0 for row in result["training"]] == [True, True]
    seconds = {row["stage"]: row["seconds"] for row in result["stages"]}
    assert 0 < seconds["read the model"] < seconds["the whole wait"]
    assert 0 < seconds["write the model"] < seconds["the whole wait"]

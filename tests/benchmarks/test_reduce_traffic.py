import json

import pytest

from benchmarks.speed import reduce_traffic


@pytest.mark.parametrize("group_size", ["0", "4"])
def test_a_peer_sends_about_two_models(group_size, tmp_path):
    path = tmp_path / "result.json"
    options = ["--peers", "8", "--megabytes", "1", "--group-size", group_size]
    assert reduce_traffic.main([*options, "--json", str(path)]) == 0
    result = json.loads(path.read_text())
    assert result["complete"]
    assert 1.5 < result["sent_median"] < 3

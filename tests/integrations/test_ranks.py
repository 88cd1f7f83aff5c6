"""All ranks of a site are one peer; ``rank_program.py`` has the cases."""

import json
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from torch import nn

from p2pfl_torrent import ConfigError, DistributedPeer, PeerConfig


@pytest.mark.first_level
@pytest.mark.slow
@pytest.mark.timeout(450)
@pytest.mark.skipif(not all(map(find_spec, ["peft", "lightning"])), reason="needs the trainers")
def test_two_sites_of_two_ranks(tmp_path):
    command = [sys.executable, "-m", "tests.integrations.rank_program", str(tmp_path)]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-4000:]

    def results(case):
        return [json.loads(path.read_text()) for path in sorted(tmp_path.glob(f"{case}-*"))]

    assert results("short") == [[3, 3], [3, 3], [11, 11], [11, 11]]  # every fifth step is checked
    assert results("epochs") == [results("epochs")[0]] * 4
    assert [mean for _, mean in results("epochs")[0]] == [0.5, 0.5]
    first, _ = results("lone sync")
    assert first.startswith("This rank calls sync, but another rank has gone on")
    loops = ("ddp", "fsdp2", "fsdp2 beside plain", "lora", "late", "attach")
    for case in (*loops, "huggingface", "lightning"):
        found = results(case)
        assert len(found) == (3 if case in ("fsdp2 beside plain", "lora") else 4), case
        for result in found:
            assert result.get("distance", 1) < 1e-6, (case, result)
            assert result["report"] == found[0]["report"], case
            assert result["report"][1] == 2
    assert results("ddp")[0]["report"][3] == {"site": pytest.approx(2 / 3)}
    assert results("fsdp2")[0]["report"][2] == pytest.approx(results("ddp")[0]["report"][2])

    stopped = "PeerStoppedError: Another rank of this site has failed"
    for case, errors in {
        "nan": ["UpdateError"] * 2,
        "other sum": ["SumError: The ranks of this site passed different"] * 2,
        "other call": ["PeerStoppedError: This rank calls"] * 2,
        "stopped": ["PeerStoppedError: This peer was stopped on request"] * 2,
        "raises": ["P2PFLError: of the program", stopped],
        "dies": [stopped],
    }.items():
        for result, error in zip(results(case), errors, strict=True):
            assert result["error"].startswith(error), case


def test_settings_that_need_gradients_are_refused():
    with pytest.raises(ConfigError, match="scaffold needs the gradients"):
        DistributedPeer(PeerConfig().with_values(federate__aggregator="scaffold"), nn.Linear(2, 2))

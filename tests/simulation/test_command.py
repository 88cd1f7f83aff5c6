"""``python -m simulation``: its output, and the command that repeats a failure."""

import json
import shlex
from pathlib import Path

import pytest

from p2pfl_torrent.core.exchange.round_clock import RoundClock
from p2pfl_torrent.core.model.codecs.progressive import Progressive
from simulation import __main__ as command_line
from simulation.scenarios import SCENARIOS

SMALL = ["--peers", "3", "--rounds", "2", "--jobs", "1"]


def main(arguments):
    try:
        return command_line.main(arguments)
    except SystemExit as end:
        return end.code


def test_help_describes_each_scenario(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == 0
    output = capsys.readouterr().out
    for name, scenario in SCENARIOS.items():
        assert f"{name:<10} {scenario.summary}" in output


def test_it_counts_the_seeds_and_hashes_their_traces(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    results = []
    for seeds in (["--seeds", "2"], ["--seed", "0"], ["--seed", "1"]):
        file = tmp_path / "result.json"
        assert main(["calm", *SMALL, *seeds, "--json", str(file)]) == 0
        results.append(json.loads(file.read_text()))
        assert "all passed" in capsys.readouterr().out
    both, first, second = results
    assert set(both) == {"seeds", "failed", "faults", "skipped", "events", "seconds", "trace_hash"}
    assert (both["seeds"], first["seeds"], both["failed"]) == (2, 1, [])
    assert both["events"] == first["events"] + second["events"]
    assert len({result["trace_hash"] for result in results}) == 3


def test_a_failed_seed_is_printed_with_the_command_that_repeats_it(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RoundClock, "quorum", lambda self, live: 1)  # one manifest starts the clock
    assert main(["churn", *SMALL, "--seed", "4", "--json", "-"]) == 1
    output = capsys.readouterr()
    assert json.loads(output.out)["failed"] == [4]
    assert "seed 4: a window opened when 1 had published" in output.err
    repeat = "python -m simulation churn --peers 3 --rounds 2 --seed 4"
    assert f"  repeat it: {repeat}\n" in output.err
    [smallest] = [line for line in output.err.splitlines() if line.startswith("smallest run")]
    words = shlex.split(smallest.partition(": ")[2])
    assert main([*words[3:], "--jobs", "1"]) == 1
    assert "a window opened" in capsys.readouterr().out


def test_an_unknown_scenario_is_an_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["chrun"]) == 2
    assert "did you mean churn?" in capsys.readouterr().err


@pytest.mark.first_level
@pytest.mark.thorough
@pytest.mark.parametrize("options", [[], ["--peers", "6", "--group-size", "3"], ["--secure-sums"]])
def test_it_takes_the_mode_auto(options: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["calm", *SMALL, "--seed", "0", "--mode", "auto", *options]) == 0
    assert "all passed" in capsys.readouterr().out


@pytest.mark.thorough
def test_a_mistake_in_the_chosen_codec_is_found_and_can_be_repeated(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Progressive, "encode_average", Progressive.encode)
    command = ["slow", *SMALL, "--seed", "0", "--mode", "reduce"]
    assert main(command) == 0
    assert main([*command, "--compression", "progressive"]) == 1
    assert "--seed 0 --mode reduce --compression progressive\n" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("options", "status", "reason"),
    [
        (["--compression", "int9"], 2, "did you mean int8?"),
        (["--compression", "int8", "--draw-settings"], 1, "leave out --compression"),
        (["--compression", "int8", "--mode", "reduce", "--secure-sums"], 1, "not masked"),
    ],
)
def test_a_codec_that_cannot_be_used_is_refused(
    options: list[str], status: int, reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["calm", *SMALL, *options]) == status
    assert reason in capsys.readouterr().err

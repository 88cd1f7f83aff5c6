"""`run` starts copies of a user's program as a swarm."""

import json
import runpy
import shlex
from pathlib import Path
from unittest.mock import Mock

import pytest
from safetensors.torch import load_file
from torch.testing import assert_close

from p2pfl_torrent.cli import main
from p2pfl_torrent.cli.program_copy import last_lines


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_the_program_of_init_trains_only_if_it_is_drawn(monkeypatch) -> None:
    assert main(["init", "--peers", "2", "--rounds", "2", "--yes"]) == 0
    Path("alone.yaml").write_text("bittorrent: {enable: false}")
    monkeypatch.setattr("sys.argv", ["train.py", "swarm.yaml", "alone.yaml"])
    monkeypatch.setattr(
        "p2pfl_torrent.Peer.is_drawn", property(lambda peer: peer._runner.member.round == 2)
    )
    program, calls = runpy.run_path("train.py")["main"], []
    train = program.__globals__["train"]
    program.__globals__["train"] = lambda *given: calls.append(train(*given))
    program.__globals__["signal"] = Mock()  # keeps the handlers of this process
    program.__globals__.update(POOLED_SAMPLES=0, EPOCHS=2)  # so that a round is one epoch
    program()
    assert len(calls) == 1


@pytest.mark.slow
def test_the_program_of_init_learns_and_saves_its_model(capsys) -> None:
    assert main(["init", "--sites", "2", "--authority", "keys", "--yes"]) == 0
    command = shlex.split(capsys.readouterr().out.splitlines()[-1])
    assert main([*command[1:], "site-1.yaml"]) == 0
    output = capsys.readouterr().out
    assert "Saved the model in model-1.safetensors\n\nMessages of peer-1:" in output
    rounds = json.loads(Path("trial/peer-1/metrics.json").read_text())["rounds"]
    assert len(rounds) == 100  # the default for its steps
    assert rounds[-1]["accuracy_after"] > 0.5
    assert "P2PFLWarning" not in output
    assert Path("model-1.safetensors").read_bytes() == Path("model-2.safetensors").read_bytes()
    assert not Path("state-1").exists()  # the site's real key and progress are not touched
    assert "trial/peer-1/state model.safetensors` writes the model" in output
    assert main(["export", "trial/peer-1/state", "model.safetensors"]) == 0
    assert_close(load_file("model.safetensors"), load_file("model-1.safetensors"), rtol=0, atol=0)
    assert main(["report", "trial"]) == 0


def test_a_failing_program_is_shown_with_its_arguments_and_traceback(capsys) -> None:
    Path("helper.py").write_text("import sys\nARGUMENTS = sys.argv")
    Path("mine.py").write_text("import helper\nraise ValueError(helper.ARGUMENTS)")
    assert main(shlex.split("run --peers 1 --plain mine.py --data d/{part} --peers 7")) == 1
    shown = capsys.readouterr()
    assert shown.out.startswith("All copies work in this directory")
    assert 'File "mine.py", line 2' in shown.out
    assert "peer-1 failed: ValueError: ['mine.py', '--data', 'd/1', '--peers', '7']" in shown.err


@pytest.mark.first_level
@pytest.mark.thorough
@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        ("missing.py", "missing.py is not a file"),
        ("--peers 1 empty.py", "without joining"),
        ("swarm.yaml empty.py", "swarm.yaml is a configuration: give the program first"),
        ("python empty.py", "Leave out python"),
    ],
)
def test_a_program_that_is_no_peer_gets_a_sentence(words: str, sentence: str, capsys) -> None:
    Path("empty.py").touch()
    Path("swarm.yaml").write_text("swarm:\n  name: a")
    assert main(["run", *words.split()]) == 1
    assert sentence in capsys.readouterr().err


@pytest.mark.first_level
@pytest.mark.thorough
def test_an_option_of_run_after_the_program_is_pointed_out(capsys) -> None:
    Path("mine.py").write_text("import argparse\nargparse.ArgumentParser().parse_args()")
    assert main(["run", "--peers", "1", "mine.py", "--run-dir=trial"]) == 1
    assert "If --run-dir is meant for run, write it before mine.py" in capsys.readouterr().err


def test_a_programs_last_lines_have_no_codes_for_the_terminal() -> None:
    Path("output").write_bytes(b"\x1b[1;32mloaded\x1b[0m\n50%\x1b[A\n")
    assert last_lines(Path("output")) == ["loaded", "50%"]

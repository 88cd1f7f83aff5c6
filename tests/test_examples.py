"""All programs in examples/ run unchanged, with real peers."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from p2pfl_torrent import PeerConfig
from p2pfl_torrent.cli.command_line import main
from tests.stage import Terminals, two_terminals

EXAMPLES = Path(__file__).resolve().parent.parent / "examples"
WITH_THE_NOTEBOOK = "pytorch_loop"  # run by the notebook, as its other peer
SERVICE = "asyncio_service"  # never ends by itself
PROGRAMS = sorted({path.stem for path in EXAMPLES.glob("*.py")} - {WITH_THE_NOTEBOOK, SERVICE})


@pytest.mark.slow
@pytest.mark.timeout(450)
@pytest.mark.parametrize("name", PROGRAMS)
def test_two_peers_end_with_the_same_model(name: str, tmp_path: Path) -> None:
    shown = two_terminals(EXAMPLES / f"{name}.py", tmp_path)
    models = [re.findall(r"^round (\d+): .*model (\w{16})$", out, re.MULTILINE) for out in shown]
    assert models[0] == models[1]
    rounds = {"lightning_trainer": 100, "huggingface_trainer": 12}.get(name, 3)
    assert [int(number) for number, _ in models[0]] == list(range(1, rounds + 1))
    assert not any("P2PFLWarning" in path.read_text() for path in tmp_path.glob("err-*"))
    if name == "study":
        assert shown[0].splitlines()[-1] == shown[1].splitlines()[-1]
        assert main(["export", str(tmp_path / "study-1"), str(tmp_path / "model")]) == 0
        assert main(["verify", str(tmp_path / "model")]) == 0


@pytest.mark.slow
@pytest.mark.first_level
@pytest.mark.timeout(450)
def test_the_service_answers_with_the_common_model_also_while_its_partner_is_down(tmp_path):
    def served(text):
        return dict(re.findall(r"^serves round (\d+): model (\w{16})$", text, re.MULTILINE))

    def stop_all(terminals):
        for process in terminals.processes.values():
            process.terminate()
        return terminals.finish()

    with Terminals(EXAMPLES / f"{SERVICE}.py", tmp_path) as terminals:
        terminals.start("1")
        [address] = re.findall(
            r"^/ip4/\S+", terminals.wait_for("1", "sites are here"), re.MULTILINE
        )
        terminals.start("2", address)
        terminals.wait_for("1", "site-2: joined")
        terminals.wait_for("1", "(site-2 had no data)")
        terminals.wait_for("2", "round 4  ")
        first, second = map(served, stop_all(terminals))
        assert len(rounds := first.keys() & second.keys()) > 1
        assert all(first[round] == second[round] for round in rounds)

        terminals.start("2", address)
        terminals.wait_for("2", "1 of 2 sites are here")
        terminals.wait_for("2", "answered")
        [round] = served(shown := stop_all(terminals)[1])
    assert int(round) >= 4
    assert int(re.search(r"answered (\d+) of 100", shown)[1]) > 70


@pytest.mark.slow
@pytest.mark.timeout(450)
def test_all_cells_of_the_notebook_run(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib", reason="the notebook draws a curve")
    notebook = json.loads((EXAMPLES / "notebook.ipynb").read_text(encoding="utf-8"))
    cells = ["".join(cell["source"]) for cell in notebook["cells"] if cell["cell_type"] == "code"]
    program = "\n".join([*cells, "print(reports[-1].model_hash[:16], others[0].returncode)"])
    (tmp_path / "cells.py").write_text(program, encoding="utf-8")
    shutil.copy(EXAMPLES / f"{WITH_THE_NOTEBOOK}.py", tmp_path)
    environment = {**os.environ, "MPLBACKEND": "Agg", "OMP_NUM_THREADS": "1"}
    done = subprocess.run(
        [sys.executable, "cells.py"], cwd=tmp_path, env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    assert "P2PFLWarning" not in done.stderr
    result, last = done.stdout.splitlines()
    assert result.startswith("round 20: ")
    assert last == f"{result.rpartition(' ')[2]} 0"


@pytest.mark.slow
@pytest.mark.first_level
@pytest.mark.timeout(450)
def test_the_exported_adapter_knows_the_teams_of_both_sites_after_a_kill(tmp_path):
    peft = pytest.importorskip("peft")
    transformers = pytest.importorskip("transformers")
    name = "sentence-transformers/all-MiniLM-L6-v2"
    try:
        base = transformers.AutoModelForSequenceClassification.from_pretrained(name, num_labels=4)
    except OSError as error:
        pytest.skip(f"the model's hub cannot be reached: {error}")

    with Terminals(EXAMPLES / "lora" / "fine_tune.py", tmp_path) as terminals:
        terminals.start("north")
        address = terminals.wait_for("north", "\n").splitlines()[0]
        terminals.start("south", address)
        terminals.wait_for("south", "round 2/10", "err")
        terminals.processes["south"].kill()
        terminals.processes["south"].join()
        terminals.start("south", address)
        terminals.finish()

    assert "round 1/10" not in terminals.printed("south", "err")
    assert "every site counted" in terminals.printed("north", "err")
    adapter = tmp_path / "north" / "adapter"
    file = adapter / "adapter_model.safetensors"
    assert main(["export", str(tmp_path / "north" / "state"), str(file)]) == 0
    texts = ["I was charged twice", "my parcel is late", "I cannot log in", "the wifi drops"]
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    model = peft.PeftModel.from_pretrained(base, adapter)
    logits = model(**tokenizer(texts, padding=True, return_tensors="pt")).logits
    assert logits.argmax(dim=1).tolist() == [0, 1, 2, 3]


def test_the_configuration_is_valid() -> None:
    PeerConfig.load(EXAMPLES / "swarm.yaml")

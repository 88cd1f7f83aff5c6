"""The recipes for ``agree`` save a model that is as good as one trained on the pooled data."""

import runpy
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file
from sklearn.datasets import load_digits

from p2pfl_torrent.config.peer_config import OVERRIDES_VARIABLE
from tests.stage import two_terminals

RECIPES = Path(__file__).parents[2] / "examples" / "recipes"
PRELOADED = ["p2pfl_torrent.integrations.site", "torchvision", "pytorch_tabular"]
POOLED = 0  # the number of the site with all data

pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.timeout(900)]


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Runs a recipe at two sites, and then on the pooled data, whose variables it returns."""
    monkeypatch.chdir(tmp_path)

    def run_recipe(name):
        two_terminals(RECIPES / name, tmp_path, PRELOADED)
        Path("alone.yaml").write_text("bittorrent: {enable: false}")
        monkeypatch.setenv(OVERRIDES_VARIABLE, "alone.yaml")
        monkeypatch.setattr(sys, "argv", [name, str(POOLED)])
        return runpy.run_path(str(RECIPES / name))

    return run_recipe


def check(accuracy):
    pooled, one, two = map(accuracy, (POOLED, 1, 2))
    print(f"accuracy: pooled {pooled:.3f}, swarm {one:.3f}")
    assert pooled > 0.85
    assert one == two >= pooled - 0.02


def test_image_folder_with_a_missing_class(run):
    x, y = load_digits(return_X_y=True)
    for index, (pixels, digit) in enumerate(zip(x, y, strict=True)):
        site = 1 if digit == 2 else index % 3
        for name in (site, POOLED) if index % 3 else ("test",):
            folder = Path(f"images-{name}", str(digit))
            folder.mkdir(parents=True, exist_ok=True)
            Image.fromarray(np.uint8(15 * pixels).reshape(8, 8)).save(folder / f"{index}.png")
    program = run("image_folder.py")
    test = program["datasets"].ImageFolder("images-test", program["prepare"])
    [(x, y)] = torch.utils.data.DataLoader(test, len(test))

    def accuracy(number):
        program["model"].load_state_dict(load_file(f"model-{number}.safetensors"))
        return (program["model"](x).argmax(1) == y).float().mean().item()

    check(accuracy)


def patients(seed, age, wards):
    rng = np.random.default_rng(seed)
    ward, drug = rng.choice(wards, 2000), rng.integers(0, 5, 2000)
    frame = pd.DataFrame(rng.normal([age, 130], [10, 20], (2000, 2)), columns=["age", "pressure"])
    risk = (frame.age - 55) / 10 + 2 * np.sin(2 * ward) + drug - 2 + rng.normal(0, 0.5, 2000)
    return frame.assign(
        ward=[f"ward {each}" for each in ward],
        drug=[f"drug {each}" for each in drug],
        outcome=np.where(risk > 0, "ill", "well"),
    )


def test_pytorch_tabular_with_a_missing_category_and_other_ages(run):
    tables = [patients(1, 52, range(8)), patients(2, 58, range(1, 8))]
    for number, table in enumerate([pd.concat(tables), *tables]):
        table.to_csv(f"table-{number}.csv", index=False)
    load = run("tabular_model.py")["TabularModel"].load_model
    test = patients(3, 55, range(8))
    check(lambda n: (load(f"model-{n}").predict(test).outcome_prediction == test.outcome).mean())

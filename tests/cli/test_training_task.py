import json
import struct
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from p2pfl_torrent.cli import main
from p2pfl_torrent.cli.arguments import parse_arguments
from p2pfl_torrent.cli.commands.join_command import load_config
from p2pfl_torrent.cli.training_task import (
    FRACTION_VARIABLE,
    THREADS_VARIABLE,
    TrainingTask,
    choose_device,
    choose_part,
    limit_threads,
    load_tasks,
    prepare_data,
)
from p2pfl_torrent.config import PeerConfig, TaskSection
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.learning.demo.datasets import DATA_VARIABLE, Dataset
from p2pfl_torrent.learning.demo.partition import parse_scheme as parse_partition
from p2pfl_torrent.learning.demo.recipes import RECIPES
from p2pfl_torrent.learning.state import describe, snapshot

ROOT = Path(__file__).resolve().parent.parent.parent
EXAMPLE = str(ROOT / "examples" / "swarm.yaml")


def test_the_parts_together_are_all_data() -> None:
    whole, *parts = load_tasks(PeerConfig(), 3, [0, 1, 2, 3])
    assert sum(len(part.train) for part in parts) == len(whole.train)
    again = load_tasks(PeerConfig(), 3, [2])[0]
    assert np.array_equal(again.train.x, parts[1].train.x)
    assert all(np.array_equal(part.test.x, whole.test.x) for part in parts)


def test_the_configuration_changes_the_recipe() -> None:
    config = PeerConfig().with_values(
        task__epochs=7, task__lr=0.25, task__batch_size=5, task__partition="label_skew(2)"
    )
    [task] = load_tasks(config, 5, [1])
    recipe = task.recipe
    assert (recipe.epochs, recipe.lr, recipe.batch_size) == (7, 0.25, 5)
    assert len(np.unique(task.train.y)) == 2


def test_names_of_recipes_and_partitions_ignore_case_and_hyphens() -> None:
    config = PeerConfig().with_values(task__recipe="DIGITS", task__partition="Label-Skew(2)")
    [task] = load_tasks(config, 5, [1])
    assert len(np.unique(task.train.y)) == 2


def test_the_seed_alone_decides_the_initial_weights() -> None:
    tasks = load_tasks(PeerConfig(), 2, [0, 1, 2])
    trainers = [task.create_trainer() for task in tasks]
    spec = describe(trainers[0].model)
    starts = [snapshot(trainer.model, spec) for trainer in trainers]
    for start in starts[1:]:
        assert all(np.array_equal(start[name], starts[0][name]) for name in start)
    other = load_tasks(PeerConfig().with_values(swarm__seed=1), 2, [1])[0].create_trainer()
    drawn = snapshot(other.model, spec)
    assert any(not np.array_equal(drawn[name], starts[0][name]) for name in drawn)


def write_idx(folder: Path, images: int) -> None:
    """Write MNIST's four files with a few random images and evenly distributed labels."""
    rng = np.random.default_rng(0)
    for half in ("train", "t10k"):
        pixels = rng.integers(0, 256, (images, 28, 28), np.uint8)
        labels = np.arange(images, dtype=np.uint8) % 10
        for name, array in (("images-idx3", pixels), ("labels-idx1", labels)):
            header = struct.pack(f">HBB{array.ndim}I", 0, 8, array.ndim, *array.shape)
            (folder / f"{half}-{name}-ubyte").write_bytes(header + array.tobytes())


def test_mnist_is_read_from_the_folder_in_data(tmp_path: Path) -> None:
    write_idx(tmp_path, 60)
    arguments = ["join", EXAMPLE, "--recipe", "mnist", "--data", str(tmp_path)]
    config = load_config(parse_arguments(arguments)).with_values(task__partition="iid")
    prepare_data(config.task)
    [task] = load_tasks(config, 3, [2])
    assert (len(task.train), len(task.test), task.train.in_shape) == (20, 60, (1, 28, 28))
    result = task.create_trainer().train(1)
    assert result.batches == 1
    assert 1 < result.loss < 5  # with pixels scaled to 0..1; unscaled ones give hundreds


def test_missing_data_is_an_error_before_any_process_starts(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(DATA_VARIABLE, raising=False)
    for command in (["demo"], ["join", EXAMPLE, "--part", "1/2"]):
        assert main([*command, "--recipe", "mnist"]) == 1
        assert capsys.readouterr().err.startswith(
            "p2pfl-torrent: No folder of data files: name it with --data DIR"
        )
        assert main([*command, "--recipe", "mnist", "--data", str(tmp_path)]) == 1
        [line] = capsys.readouterr().err.splitlines()
        assert line.startswith(
            f"p2pfl-torrent: train-images-idx3-ubyte is not in {tmp_path}: put MNIST's four IDX"
        )


@pytest.mark.slow
def test_a_demo_of_another_recipe(tmp_path: Path) -> None:
    write_idx(tmp_path, 100)
    file = tmp_path / "result.json"
    arguments = ["--recipe", "mnist", "--data", ".", "--peers", "2", "--rounds", "1"]
    done = subprocess.run(
        [sys.executable, "-m", "p2pfl_torrent", "demo", *arguments, "--json", str(file)],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=280,
    )
    assert (done.returncode, done.stderr) == (0, "")
    result = json.loads(file.read_text())
    [round] = result["rounds"]
    assert round["completeness"] == 1.0
    # Each peer sends the other 105,866 weights of four bytes: the model of this recipe.
    assert round["bytes_payload"] > 2 * 4 * 105_866


@pytest.mark.slow
def test_a_demo_with_the_proximal_term(tmp_path: Path) -> None:
    file = tmp_path / "result.json"
    arguments = ["--aggregator", "fedprox", "--peers", "2", "--rounds", "1", "--epochs", "1"]
    done = subprocess.run(
        [sys.executable, "-m", "p2pfl_torrent", "demo", *arguments, "--json", str(file)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=280,
    )
    assert (done.returncode, done.stderr) == (0, "")
    first, *_ = done.stdout.splitlines()
    assert first.startswith("Training with a proximal term, mu 0.01, towards the weights")
    [round] = json.loads(file.read_text())["rounds"]
    assert round["completeness"] == 1.0
    assert len({peer["model_hash"] for peer in round["peers"]}) == 1


@pytest.mark.parametrize("recipe", RECIPES)
def test_every_recipe_can_be_trained(recipe: str) -> None:
    settings = RECIPES[recipe]
    shape = (3, 32, 32) if "CIFAR10" in settings.dataset else (1, 28, 28)
    rng = np.random.default_rng(0)
    pixels = rng.integers(0, 256, (8, *shape), np.uint8)
    data = Dataset(pixels, np.arange(8, dtype=np.int64), 10)
    task = TrainingTask(settings, data, data, 0, 1)
    trainer = task.create_trainer()
    before = task.evaluate(trainer.model)["loss"]
    trainer.train(20)
    assert task.evaluate(trainer.model)["loss"] < before - 0.5
    parse_partition(settings.partition)


def test_a_score_has_loss_and_accuracy() -> None:
    [task] = load_tasks(PeerConfig(), 2, [1])
    scores = task.evaluate(task.create_trainer().model)
    assert 0 <= scores["accuracy"] <= 0.4  # untrained
    assert scores["loss"] > 1


def test_options_take_precedence_over_the_configuration() -> None:
    config = PeerConfig().with_values(task__part=2, task__parts=4)
    assert choose_part(None, config) == (2, 4)
    assert choose_part((1, 3), config) == (1, 3)
    assert choose_part(None, config.with_values(task__parts=0, federate__client_num=9)) == (2, 9)


@pytest.mark.parametrize("written", ["0", "-1", "many", "", "9999"])
def test_threads_must_be_a_number(written: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(THREADS_VARIABLE, written)
    with pytest.raises(ConfigError, match="must be a number of threads"):
        limit_threads()


@pytest.fixture
def fractions(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Pretend that there is a GPU; returns the memory shares that torch is given."""
    calls: list[float] = []
    monkeypatch.setattr("torch.cuda.is_available", lambda: True)
    monkeypatch.setattr("torch.cuda.set_per_process_memory_fraction", calls.append)
    monkeypatch.delenv(FRACTION_VARIABLE, raising=False)
    return calls


def test_a_gpu_is_used_if_configured_and_its_memory_is_limited(
    fractions: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert choose_device(TaskSection(device="cpu")) == "cpu"
    assert choose_device(TaskSection(device="auto")) == "cuda"
    assert fractions == []
    monkeypatch.setenv(FRACTION_VARIABLE, "0.35")
    assert choose_device(TaskSection(device="cpu")) == "cpu"
    assert fractions == []
    assert choose_device(TaskSection(device="cuda")) == "cuda"
    assert fractions == [0.35]


def test_without_a_gpu_auto_means_the_cpu(
    fractions: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    monkeypatch.setenv(FRACTION_VARIABLE, "0.35")
    assert choose_device(TaskSection(device="auto")) == "cpu"
    assert fractions == []
    with pytest.raises(ConfigError, match="torch finds no GPU here"):
        choose_device(TaskSection(device="cuda"))


@pytest.mark.parametrize("written", ["0", "1.5", "half", "nan", ""])
def test_an_invalid_share_of_a_gpu_is_an_error(
    written: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(FRACTION_VARIABLE, written)
    with pytest.raises(ConfigError, match="must be above 0, at most 1"):
        choose_device(TaskSection(device="auto"))


def test_an_unknown_device_is_an_error() -> None:
    with pytest.raises(ConfigError, match=r"task.device may not be 'tpu'"):
        PeerConfig().with_values(task__device="tpu")

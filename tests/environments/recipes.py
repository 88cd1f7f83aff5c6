"""Runs the programs in examples/recipes. Only ``make test-environments`` has their packages."""

import importlib
import io
import re
import zipfile
from pathlib import Path

import h5py
import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from safetensors.numpy import load_file

from p2pfl_torrent import P2PFLWarning, UpdateError
from p2pfl_torrent.cli.command_line import main
from p2pfl_torrent.integrations import flower
from tests.integrations.test_site import ALONE, together
from tests.stage import two_terminals

RECIPES = Path(__file__).parents[2] / "examples" / "recipes"
PRELOADED = ["p2pfl_torrent.integrations.site", "accelerate", "keras", "monai", "flwr.clientapp"]


@pytest.fixture(autouse=True)
def variables(monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")


def run(name, folder):
    """Run a recipe at two sites, and return what they have printed."""
    printed = two_terminals(RECIPES / f"{name}.py", folder, PRELOADED)
    for path in folder.glob("err-*"):
        assert "P2PFLWarning" not in path.read_text(), path.read_text()
        assert re.search(r"round 3\b", path.read_text(), re.IGNORECASE)
    return printed


def read_monai(path):
    """Return the bytes of each tensor in a file of ``torch.save``."""
    with zipfile.ZipFile(path) as archive:
        names = [name for name in archive.namelist() if "/data/" in name]
        return {Path(name).name: archive.read(name) for name in names}


def read_keras(path):
    with zipfile.ZipFile(path) as archive:
        data = io.BytesIO(archive.read("model.weights.h5"))
    with h5py.File(data) as file:
        return {
            f"{name}/{index}": array[()]
            for name, layer in file["layers"].items()
            for index, array in layer["vars"].items()
        }


@pytest.mark.parametrize(
    ("name", "file", "read"),
    [
        ("accelerate_loop", "model-{}/model.safetensors", load_file),
        ("monai_trainer", "model-{}/net_epoch=3.pt", read_monai),
        ("keras_fit", "model-{}.keras", read_keras),
    ],
)
def test_the_last_checkpoints_of_two_sites_are_equal(name, file, read, tmp_path):
    run(name, tmp_path)
    one, two = (read(tmp_path / file.format(number)) for number in (1, 2))
    assert one
    np.testing.assert_equal(one, two)


def test_the_loop_of_steps_saves_the_model_that_export_writes(tmp_path):
    run("steps_with_checkpoints", tmp_path)
    exported = tmp_path / "exported.safetensors"
    assert main(["export", str(tmp_path / "state-1"), str(exported)]) == 0
    for number in (1, 2):
        saved = load_file(tmp_path / f"model-{number}.safetensors")
        np.testing.assert_equal(saved, {**load_file(exported), "step": 60})


def test_an_app_of_the_message_api_learns_as_with_all_data_in_one_place(tmp_path):
    printed = run("flower_app", tmp_path)
    x = np.vstack([np.random.default_rng(n).normal(size=(100 * (1 + n), 4)) for n in (0, 1)])
    weights, y, losses = np.zeros(4), x @ [1, 2, 3, 4], []
    for _ in range(3):
        weights -= 0.5 * x.T @ (x @ weights - y) / len(x)
        losses.append(np.mean((x @ weights - y) ** 2))
    for number, text in enumerate(printed, 1):
        with np.load(tmp_path / f"model-{number}.npz") as saved:
            assert saved["arr_0"] == pytest.approx(weights)
        assert list(map(float, re.findall(r"'loss': ([\d.]+)", text))) == pytest.approx(losses)


class CountingClient(NumPyClient):
    """Has no ``get_parameters``, an array of integers, and a count in ``context.state``."""

    def __init__(self, context):
        self.state = context.state.setdefault("own", MetricRecord({"fits": 0}))
        self.examples = context.node_config["examples"]

    def fit(self, arrays, config):
        self.state["fits"] += 1
        return [arrays[0] + self.examples, np.asarray(arrays[1] + 1)], self.examples, {"on": "cpu"}

    def evaluate(self, arrays, config):
        return float(arrays[0][0]), self.examples, {"fits": self.state["fits"]}


def test_a_numpy_client_keeps_its_state_in_a_restart(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(RECIPES)
    run_client_app = importlib.import_module("flower_site").run_client_app

    def program(number, _, options):
        return run_client_app(
            ClientApp(lambda context: CountingClient(context).to_client()),
            ArrayRecord([np.zeros(2), np.array(0)]),
            node_config={"examples": 1 + 2 * number},
            storage__state_dir=str(tmp_path / str(number)),
            **options,
        )

    together(program, rounds=1)
    for arrays, evaluations in together(program, rounds=2):
        assert [array.tolist() for array in arrays.to_numpy_ndarrays()] == [[5, 5], 2]
        assert evaluations == {2: {"loss": 5, "fits": 2}}


def test_evaluations_may_fail_and_have_lists_and_nan(monkeypatch):
    monkeypatch.syspath_prepend(RECIPES)
    run_client_app, ids = importlib.import_module("flower_site").run_client_app, set()

    def program(number, _, options):
        app = ClientApp()
        metrics = {"num-examples": 1, "auc": [0.5, np.nan][number], "dice": [number * 1.0, np.inf]}

        @app.train()
        def train(message, context):
            ids.add(context.node_id)
            arrays = ArrayRecord([message.content["arrays"]["0"].numpy() + 0.25])
            return Message(RecordDict({"a": arrays, "m": MetricRecord(metrics)}), reply_to=message)

        @app.evaluate()
        def evaluate(message, context):
            if message.content["config"]["server-round"] <= 1 + number:
                raise OSError("no test file")
            return Message(RecordDict({"m": MetricRecord(metrics)}), reply_to=message)

        return run_client_app(app, ArrayRecord([np.array([0, 0])]), **options)

    with pytest.warns(P2PFLWarning, match="no test file"):
        results = together(program, rounds=3)
    means = {1: {}, 2: {"auc": 0.5, "dice": [0, np.inf]}, 3: {"auc": np.nan, "dice": [0.5, np.inf]}}
    for arrays, evaluations in results:
        assert arrays["0"].numpy().tolist() == [0.75, 0.75]
        np.testing.assert_equal(evaluations, means)
    assert len(ids) == 2


def test_fractions_for_an_array_of_integers_are_refused(monkeypatch):
    monkeypatch.syspath_prepend(RECIPES)

    class Client(NumPyClient):
        def fit(self, arrays, config):
            return [array + 0.5 for array in arrays], 1, {}

    app, start = ClientApp(lambda context: Client().to_client()), [np.zeros(2), np.array([0])]
    with pytest.raises(UpdateError, match="'1' has integers"):
        importlib.import_module("flower_site").run_client_app(app, ArrayRecord(start), **ALONE)


def test_unnamed_variances_travel_exactly_unless_a_codec_is_set():
    def codec(arrays, **options):
        tensors = ArrayRecord(arrays).to_torch_state_dict()
        options |= {"show_progress": False, "peers": None}
        return flower._make_peer(tensors, options).config.chunk.compression

    norm = [np.ones(3), np.zeros(3), np.zeros(3), np.ones(3)]
    assert codec(norm) == "none"
    assert codec(norm[:2]) == codec(norm, chunk__compression="progressive") == "progressive"


def test_no_metric_ends_a_training():
    def program(number, _, options):
        class Client(NumPyClient):
            def fit(self, arrays, config):
                return [arrays[0] + 1], 1, {}

            def evaluate(self, arrays, config):
                metrics = [{"auc": 0.9, "perplexity": 2.0}, {"perplexity": 1e307}][number]
                return float(number), 100, metrics if config["server-round"] == 1 else {"x" * 99: 1}

        app = ClientApp(lambda context: Client().to_client())
        return flower.run_client_app(app, ArrayRecord([np.zeros(1)]), **options)[1]

    with pytest.warns(P2PFLWarning, match="leave out"):
        results = together(program, rounds=2)
    assert results == [{1: {"loss": 0.5, "perplexity": np.inf}, 2: {"loss": 0.5}}] * 2

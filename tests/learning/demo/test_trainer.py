"""Training is deterministic and keeps global state; evaluation counts correctly."""

import math
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.chunking import cut_model
from p2pfl_torrent.core.model.control_variates import with_controls
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.learning.demo.datasets import Dataset
from p2pfl_torrent.learning.demo.models import build_model
from p2pfl_torrent.learning.demo.trainer import Evaluation, Trainer, TrainResult, evaluate
from p2pfl_torrent.learning.norm_layers import recalibrate
from p2pfl_torrent.learning.state import describe, load_arrays, snapshot


def blobs(samples: int = 50, seed: int = 0) -> Dataset:
    """Returns two classes of 1x4x4 images that a linear model can separate."""
    rng = np.random.default_rng(seed)
    y = np.arange(samples, dtype=np.int64) % 2
    x = rng.random((samples, 1, 4, 4), dtype=np.float32) * np.float32(0.5)
    x[:, 0, :2] += y[:, np.newaxis, np.newaxis].astype(np.float32) / 2
    return Dataset(x, y, 2)


def layer(model: nn.Module, name: str) -> Any:
    """Returns a part of the model, typed as a module."""
    return model.get_submodule(name)


def trainer(
    name: str = "logistic",
    data: Dataset | None = None,
    seed: int = 3,
    batch_size: int = 8,
    momentum: float = 0.9,
    **options: Any,
) -> Trainer:
    data = blobs() if data is None else data
    return Trainer(
        build_model(name, data.in_shape, data.classes, seed=1),
        data,
        batch_size=batch_size,
        lr=0.1,
        momentum=momentum,
        seed=seed,
        **options,
    )


def weights(model: nn.Module) -> torch.Tensor:
    return torch.cat([parameter.detach().reshape(-1) for parameter in model.parameters()])


def test_training_reduces_the_loss_and_reports_it() -> None:
    ours = trainer()
    before = ours.evaluate(blobs(seed=9))
    result = ours.train(6)
    after = ours.evaluate(blobs(seed=9))
    assert isinstance(result, TrainResult)
    assert (result.samples, result.batches) == (50, 6 * 7)
    assert 0 < result.loss < before.loss
    assert result.seconds > 0
    assert after.accuracy == 1.0


def test_equal_seeds_give_equal_weights_and_others_do_not() -> None:
    def trained(seed: int) -> torch.Tensor:
        ours = trainer("small_cnn_batch_norm", seed=seed)
        ours.train(2)
        ours.train(1)
        return weights(ours.model)

    assert torch.equal(trained(1), trained(1))
    assert not torch.equal(trained(1), trained(2))


def with_dropout(seed: int) -> Trainer:
    model = nn.Sequential(nn.Flatten(), nn.Dropout(0.5), nn.Linear(16, 2))
    with torch.no_grad():
        layer(model, "2").weight.zero_()
        layer(model, "2").bias.zero_()
    return Trainer(model, blobs(), batch_size=50, lr=0.1, seed=seed)


def test_dropout_depends_on_the_seed_and_global_randomness_does_not_change() -> None:
    results = []
    for global_seed, seed in ((1, 7), (2, 7), (1, 8)):
        ours = with_dropout(seed)
        torch.manual_seed(global_seed)
        state = torch.get_rng_state()
        ours.train(1)
        assert torch.equal(torch.get_rng_state(), state)
        ours.train(1)
        results.append(weights(ours.model))
    assert torch.equal(results[0], results[1])
    assert not torch.equal(results[0], results[2])


def test_epoch_has_each_sample_once_in_nearly_equal_batches() -> None:
    seen: list[torch.Tensor] = []

    class Spy(nn.Linear):
        def forward(self, x: torch.Tensor) -> torch.Tensor:
            seen.append(x.detach())
            return super().forward(x.flatten(1))

    data = blobs(33)
    Trainer(Spy(16, 2), data, batch_size=16, lr=0.1, seed=0).train(1)
    assert [len(batch) for batch in seen] == [11, 11, 11]
    rows = {tuple(row.flatten().tolist()) for batch in seen for row in batch}
    assert rows == {tuple(image.flatten().tolist()) for image in data.x}
    assert not torch.equal(torch.cat(seen), torch.from_numpy(data.x))


def test_on_batch_gets_the_progress_and_can_stop_the_training() -> None:
    progresses: list[tuple[int, int, float]] = []
    ours = trainer()
    result = ours.train(2, on_batch=lambda *progress: progresses.append(progress))
    assert [(done, total) for done, total, _ in progresses] == [(k + 1, 14) for k in range(14)]
    last_epoch = [loss for _, _, loss in progresses[7:]]
    sizes = [8] + [7] * 6  # 50 samples in 7 batches
    assert result.loss == pytest.approx(np.average(last_epoch, weights=sizes), rel=1e-6)

    class Enough(Exception):
        pass

    def stop(done: int, total: int, loss: float) -> None:
        raise Enough

    before = torch.get_rng_state()
    with pytest.raises(Enough):
        ours.train(1, on_batch=stop)
    assert torch.equal(torch.get_rng_state(), before)


def test_proximal_term_adds_its_gradient() -> None:
    """Two full-batch steps without momentum: the second adds mu (w1 - w0) to the gradient."""
    mu, lr = 0.7, 0.1
    data = blobs()
    ours = trainer(data=data, batch_size=50, momentum=0.0, proximal=mu)
    ours.train(2)
    model = build_model("logistic", data.in_shape, 2, seed=1)
    parameters = list(model.parameters())
    start = [parameter.detach().clone() for parameter in parameters]
    x, y = torch.from_numpy(data.x), torch.from_numpy(data.y)
    for _ in range(2):
        loss = nn.functional.cross_entropy(model(x), y)
        for parameter, w0 in zip(parameters, start, strict=True):
            loss = loss + mu / 2 * (parameter - w0).square().sum()
        gradients = torch.autograd.grad(loss, parameters)
        with torch.no_grad():
            for parameter, gradient in zip(parameters, gradients, strict=True):
                parameter.sub_(lr * gradient)
    torch.testing.assert_close(weights(ours.model), weights(model))


def test_proximal_term_uses_the_weights_at_the_start_of_train() -> None:
    ours = trainer(proximal=50.0, batch_size=50, momentum=0.0)
    with torch.no_grad():
        for parameter in ours.model.parameters():
            parameter.fill_(0.25)  # as merging does
    ours.train(1)
    assert (weights(ours.model) - 0.25).abs().max() < 0.1


def test_control_variates_correct_each_step_and_match_the_paper() -> None:
    """Karimireddy et al. 2020, option II, over K = 2 epochs of 7 batches."""
    lr, correction = 0.1, 0.25
    ours = trainer(momentum=0.0)
    spec = with_controls(describe(ours.model))
    start = {tensor.name: np.zeros(tensor.shape, np.float32) for tensor in spec.tensors}
    load_arrays(ours.model, describe(ours.model), without(start))
    server: Arrays = {name: start[name] + np.float32(correction) for name in start}
    own: Arrays = {name: start[name] for name in start if name.endswith(":c")}
    scaffold = ours.scaffold()
    scaffold.begin(server, own)
    result = ours.train(2)
    assert result.batches == 14
    after = snapshot(ours.model, describe(ours.model))
    for name, control in scaffold.controls().items():
        moved = -np.asarray(after[name.removesuffix(":c")], np.float64) / (result.batches * lr)
        np.testing.assert_allclose(np.asarray(control, np.float64), moved - correction, atol=1e-6)
    plain = trainer(momentum=0.0)
    load_arrays(plain.model, describe(plain.model), without(start))
    plain.train(2)
    assert (
        weights(ours.model) < weights(plain.model)
    ).all()  # because of the correction in each step


def without(arrays: Arrays) -> Arrays:
    return {name: array for name, array in arrays.items() if not name.endswith(":c")}


def test_control_variates_need_training_without_momentum() -> None:
    with pytest.raises(ConfigError, match="momentum=0"):
        trainer(momentum=0.5).scaffold()


@pytest.mark.parametrize(("on_merge", "kept"), [("keep", True), ("reset", False)])
def test_merged_keeps_or_resets_the_momentum(on_merge: str, kept: bool) -> None:
    def step_after_merge(warm: bool) -> torch.Tensor:
        ours = trainer(on_merge=on_merge, batch_size=50)
        fresh = {name: value.clone() for name, value in ours.model.state_dict().items()}
        if warm:
            ours.train(3)
            ours.model.load_state_dict(fresh)
            ours.weights_replaced()
        ours.train(1)
        return weights(ours.model)

    same = torch.allclose(step_after_merge(warm=True), step_after_merge(warm=False))
    assert same is not kept


def test_evaluation_equals_a_count_by_hand_for_any_batch_size() -> None:
    model = nn.Sequential(nn.Flatten(), nn.Linear(1, 2, bias=False))
    with torch.no_grad():
        layer(model, "1").weight.copy_(torch.tensor([[0.0], [1.0]]))
    x = np.array([1, 1, -1, 2], np.float32).reshape(4, 1, 1, 1)
    data = Dataset(x, np.array([1, 0, 0, 1]), 2)
    score = evaluate(model, data, batch_size=3)
    losses = [math.log1p(math.exp(-1)), math.log1p(math.e)]
    expected = (2 * losses[0] + losses[1] + math.log1p(math.exp(-2))) / 4
    assert score == Evaluation(score.loss, 0.75, 4)
    assert score.loss == pytest.approx(expected, rel=1e-6)


def test_evaluation_changes_neither_modes_nor_statistics() -> None:
    model = build_model("small_cnn_batch_norm", (1, 4, 4), 2, seed=0)
    model.train()
    layer(model, "norm1").eval()  # frozen by the user
    before = {name: value.clone() for name, value in model.state_dict().items()}
    evaluate(model, blobs())
    assert model.training
    assert not layer(model, "norm1").training
    assert layer(model, "norm2").training
    assert all(torch.equal(before[name], value) for name, value in model.state_dict().items())


def test_batches_can_be_used_to_recalibrate() -> None:
    ours = trainer("small_cnn_batch_norm")
    ours.train(1)
    assert torch.equal(torch.cat([y for _, y in ours.batches()]), torch.from_numpy(blobs().y))
    assert recalibrate(ours.model, ours.batches()) == ours.batches_per_epoch


def test_divergence_is_reported() -> None:
    data = blobs()
    model = build_model("logistic", data.in_shape, 2, seed=0)
    with torch.no_grad():
        next(model.parameters()).fill_(float("nan"))
    assert math.isnan(Trainer(model, data, batch_size=8, lr=0.1).train(1).loss)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: trainer(data=blobs().subset([])), "empty"),
        (lambda: trainer(batch_size=0), "batch_size"),
        (lambda: trainer(momentum=1.0), "momentum"),
        (lambda: trainer(proximal=-1.0), "proximal"),
        (lambda: trainer(on_merge="forget"), "keep or reset"),
        (lambda: Trainer(nn.Linear(1, 1), blobs(), batch_size=1, lr=float("nan")), "lr"),
        (lambda: trainer().train(0), "epochs"),
        (lambda: evaluate(nn.Linear(1, 1), blobs().subset([])), "empty"),
    ],
)
def test_invalid_arguments_are_explained(make: Callable[[], object], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make()


@pytest.mark.parametrize("device", ["cuda:99", "mps:9", "meat"])
def test_missing_device_is_reported(device: str) -> None:
    with pytest.raises(ConfigError, match=rf"^Device '{device}' cannot be used here \(.+\): use"):
        trainer(device=device)


def test_pixels_as_bytes_train_like_their_float_values() -> None:
    pixels = np.random.default_rng(0).integers(0, 256, (20, 1, 4, 4), np.uint8)
    labels = np.arange(20, dtype=np.int64) % 2
    as_bytes = Dataset(pixels, labels, 2)
    as_values = Dataset(pixels.astype(np.float32) / np.float32(255), labels, 2)
    ours, theirs = trainer(data=as_bytes), trainer(data=as_values)
    assert ours.train(2).loss == theirs.train(2).loss
    assert torch.equal(weights(ours.model), weights(theirs.model))
    assert ours.evaluate(as_bytes) == theirs.evaluate(as_values)
    assert next(ours.batches())[0].dtype == torch.float32


@pytest.mark.parametrize("with_samples", [False, True])
def test_gradient_statistics_observe_the_training_and_do_not_change_it(with_samples: bool) -> None:
    ours, plain = trainer(), trainer()
    stats = ours.gradient_stats(with_samples=with_samples)
    assert stats.has_samples == with_samples
    layout = cut_model(describe(ours.model), num_chunks=1, block_size=4096)
    stats.watch(layout, "snip", history_window=1, max_steps=1, from_samples=with_samples)
    for each in (ours, plain):
        each.train(1)
    [score] = stats.snip(1, batch_size=8, use_cached=not with_samples)
    assert score > 0
    for each in (ours, plain):
        each.train(1)
    assert torch.equal(weights(ours.model), weights(plain.model))

"""The corrections for unlike data give one good model, however a site runs its training."""

import contextlib
import copy
import warnings
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache, partial

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl_torrent
from p2pfl_torrent import P2PFLWarning, Peer
from tests.forked import Program
from tests.integrations.unlike_sites import (
    CORRECTED,
    CORRECTIONS,
    PLAIN,
    RATE,
    ROUNDS,
    STEPS,
    attached,
    network,
    samples,
    train,
)
from tests.peer.swarms import TEST_TIMEOUT, forget_sites


def loop(config, number=1, *, is_unlike=True, wrap=lambda model: model, steps=STEPS, **options):
    model = network()
    optimizer = torch.optim.Adam(model.parameters(), RATE)
    site = attached(wrapped := wrap(model), optimizer, config, steps_per_round=steps, **options)
    train(wrapped, optimizer, samples(number, is_unlike=is_unlike), site, ROUNDS * steps)
    return model.state_dict()


def together(second, config=CORRECTED, first=loop):
    """Return the weights with which both sites end, and their warnings."""
    forget_sites()
    address = Future()
    with warnings.catch_warnings(record=True) as caught, ThreadPoolExecutor(1) as pool:
        warnings.simplefilter("always")
        running = pool.submit(first, config, 0, on_address=address.set_result)
        weights = second({**config, "network.bootstrap": address.result(TEST_TIMEOUT)})
        torch.testing.assert_close(running.result(), weights, atol=0, rtol=0)
    return weights, [str(each.message) for each in caught if each.category is P2PFLWarning]


@cache
def usual(correction="drift", *, is_corrected=True):
    return together(loop, CORRECTIONS[correction] if is_corrected else PLAIN)


def check_same_as_loop(second, correction="drift"):
    weights, found = together(second, CORRECTIONS[correction])
    assert not found
    torch.testing.assert_close(weights, usual(correction)[0], atol=1e-3, rtol=1e-3)


def loss_of(weights):
    model = network().eval()
    model.load_state_dict(weights)
    return sum(cross_entropy(model(x), y).item() for x, y in map(samples, (0, 1))) / 2


def test_unlike_sites_get_a_better_model_than_with_plain_averages_and_no_warning():
    weights, found = usual()
    assert not found
    assert loss_of(weights) < 0.75 * loss_of(usual(is_corrected=False)[0])


@pytest.mark.thorough
def test_attach_corrects_for_adam_beside_batch_norm():
    weights, found = usual("adam")
    restated, _ = together(loop, {**PLAIN, "chunk.norm_policy": "restate"})
    assert not found
    assert (weights["0.weight"] - restated["0.weight"]).abs().max() > 0.01


def test_with_plain_averages_each_unlike_site_is_warned_once():
    found = usual(is_corrected=False)[1]
    assert ["Set chunk.norm_policy: restate" in warning for warning in found] == [True, True]


@pytest.mark.thorough
@pytest.mark.parametrize("steps", [1, STEPS])
def test_similar_sites_are_not_warned(steps):
    assert not together(partial(loop, is_unlike=False, steps=steps), PLAIN)[1]


@pytest.mark.thorough
def test_attach_warns_of_a_missing_optimizer_before_the_training():
    def second(config):
        model = network()
        with pytest.warns(P2PFLWarning, match="given no optimizer.*Pass yours as optimizer="):
            site = attached(model, None, config)
        train(model, torch.optim.Adam(model.parameters(), RATE), samples(1), site)
        return model.state_dict()

    assert not together(second)[1]


@pytest.mark.thorough
def test_the_plan_names_the_corrections(capsys):
    def second(config):
        model = network()
        optimizer = torch.optim.Adam(model.parameters(), RATE)
        train(model, optimizer, samples(1), attached(model, optimizer, config, show_progress=True))
        return model.state_dict()

    together(second)
    plan = capsys.readouterr().err
    assert "corrects drift and BatchNorm's statistics" in plan
    assert "sends its mean gradients" in plan


@pytest.mark.thorough
def test_a_site_that_only_validates_needs_no_optimizer():
    def second(config):
        model = network()
        site = p2pfl_torrent.attach(model, config=config, num_samples=0, steps_per_round=1)
        for _ in range(ROUNDS):
            site.step()
        return model.state_dict()

    assert not [each for each in together(second)[1] if "not corrected" in each]


@pytest.mark.first_level
@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["frozen", "outside the optimizer", "without weights"])
def test_a_trained_layer_does_not_silence_the_warning_about_another(kind):
    def partly_trained(config, number=1, **options):
        body = nn.BatchNorm1d(4, momentum=0.3, affine=kind != "without weights")
        model = nn.Sequential(body.requires_grad_(kind != "frozen"), head := network())
        optimizer = torch.optim.Adam(head.parameters(), RATE)
        train(model, optimizer, samples(number), attached(model, optimizer, config, **options))
        return model.state_dict()

    found = together(partly_trained, first=partly_trained)[1]
    assert ["layer '0'" in each and "evaluation mode" in each for each in found] == [True, True]


@pytest.mark.thorough
def test_with_auto_a_program_that_bounds_its_change_keeps_that_bound():
    def bounded(config, number=1, **options):
        model = network()
        optimizer = torch.optim.Adam(model.parameters(), RATE)
        site = attached(model, optimizer, config, steps_per_round=1, **options)
        x, y = samples(number)
        for _ in range(ROUNDS):
            start = copy.deepcopy(model.state_dict())
            for _ in range(STEPS):
                optimizer.zero_grad()
                cross_entropy(model(x), y).backward()
                optimizer.step()
            for name, parameter in model.named_parameters():
                parameter.data.clamp_(start[name] - 0.01, start[name] + 0.01)
            site.step()
        return model.state_dict()

    weights, found = together(bounded, {**PLAIN, "chunk.norm_policy": "auto"}, bounded)
    assert (weights["1.weight"] - 1).abs().max() < ROUNDS * 0.0101
    assert ["pulls BatchNorm's weights back" in each for each in found] == [True, True]


@pytest.mark.thorough
def test_unlike_sites_are_warned_that_one_step_is_too_few_to_restate():
    found = together(partial(loop, steps=1), first=partial(loop, steps=1))[1]
    assert ["take ten or more steps" in each for each in found] == [True, True]


@pytest.mark.thorough
@pytest.mark.parametrize("correction", CORRECTIONS)
def test_a_compiled_model_that_is_scored_in_each_round(correction):
    compiled = partial(torch.compile, backend="eager")
    score = lambda model: {"score": model.eval()(samples(1)[0]).sum().item()}  # noqa: E731
    check_same_as_loop(partial(loop, wrap=compiled, evaluate=score), correction)


@pytest.mark.thorough
def test_an_attached_moving_average_is_about_as_good_as_the_model():
    def averaging(config, number=1, **options):
        model = network()
        average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.5))
        optimizer = torch.optim.Adam(model.parameters(), RATE)
        optimizer.register_step_post_hook(lambda *_: average.update_parameters(model))
        both = nn.ModuleList([model, average.requires_grad_(False)])
        train(model, optimizer, samples(number), attached(both, optimizer, config, **options))
        return average.module.state_dict()

    weights, found = together(averaging, {**CORRECTED, "chunk.frozen": "send"}, averaging)
    assert not found
    assert loss_of(weights) < 1.2 * loss_of(usual()[0])


@pytest.mark.thorough
@pytest.mark.parametrize("saved_after", [2 * STEPS, ROUNDS * STEPS - 5])
@pytest.mark.parametrize("correction", CORRECTIONS)
def test_a_site_that_is_stopped_and_resumes_from_its_checkpoint(correction, saved_after, tmp_path):
    def second(config):
        config = {**config, "storage.state_dir": tmp_path}
        model = network()
        optimizer = torch.optim.Adam(model.parameters(), RATE)
        site = attached(model, optimizer, config)
        train(model, optimizer, samples(1), site, saved_after)
        model, optimizer = copy.deepcopy((model, optimizer))
        with contextlib.suppress(KeyboardInterrupt), contextlib.closing(site):
            raise KeyboardInterrupt
        site = attached(model, optimizer, config, steps_done=saved_after)
        train(model, optimizer, samples(1), site)
        return model.state_dict()

    weights, _ = together(second, CORRECTIONS[correction])
    torch.testing.assert_close(weights, usual(correction)[0], atol=0, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize("case", ["ddp drift", "zero drift", "ddp adam"])
def test_a_site_with_two_ranks(case, tmp_path):
    kind, correction = case.split()

    def second(config):
        start = partial(Program, "tests.integrations.unlike_sites", kind)
        arguments = correction, tmp_path, config["network.bootstrap"]
        with start("0", *arguments) as first, start("1", *arguments) as other:
            assert (first.wait(), other.wait()) == (0, 0), first.errors() + other.errors()
        return load_file(tmp_path / "1.safetensors")

    check_same_as_loop(second, correction)


@pytest.mark.slow
@pytest.mark.parametrize("has_joined", [False, True])
@pytest.mark.parametrize("correction", CORRECTIONS)
def test_lightnings_callback_finds_the_optimizer(correction, has_joined):
    lightning = pytest.importorskip("lightning.pytorch")

    class Module(lightning.LightningModule, nn.Sequential):
        def training_step(self, batch):
            return cross_entropy(nn.Sequential.forward(self, batch[0]), batch[1])

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), RATE)

    def second(config):
        model = Module().extend(network())
        with Peer(config, model) if has_joined else contextlib.nullcontext(config) as peer:
            callback = p2pfl_torrent.LightningCallback(peer, steps_per_round=STEPS)
            trainer = lightning.Trainer(
                max_steps=ROUNDS * STEPS, callbacks=[callback], accelerator="cpu", barebones=True
            )
            trainer.fit(model, DataLoader(TensorDataset(*samples(1)), 128))
        return model.state_dict()

    check_same_as_loop(second, correction)


@pytest.mark.slow
@pytest.mark.parametrize("correction", CORRECTIONS)
def test_hugging_faces_callback_finds_the_optimizer(correction, tmp_path):
    transformers = pytest.importorskip("transformers")

    class Module(nn.Sequential):
        def forward(self, x):
            x, y = samples(1)
            return {"loss": cross_entropy(super().forward(x), y)}

    def second(config):
        model = Module(*network())
        arguments = transformers.TrainingArguments(
            str(tmp_path),
            max_steps=ROUNDS * STEPS,
            learning_rate=RATE,
            lr_scheduler_type="constant",
            max_grad_norm=0,
            save_strategy="no",
            report_to=[],
            use_cpu=True,
        )
        callback = p2pfl_torrent.HuggingFaceCallback(config, steps_per_round=STEPS)
        data = [{"x": 0.0}] * 128
        transformers.Trainer(model, arguments, train_dataset=data, callbacks=[callback]).train()
        return model.state_dict()

    check_same_as_loop(second, correction)

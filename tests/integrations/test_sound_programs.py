"""Programs with several models, or with a kept graph, reach the swarm's model with nothing set."""

import copy

import pytest
import torch
from torch import nn
from torch.optim import SGD, Adam

import p2pfl_torrent
from p2pfl_torrent import ConfigError, UpdateError, attach
from tests.integrations.entry_points import at_two_sites, descend, network, values
from tests.integrations.test_site import alone, round_ends


def in_turns(turns, *, keeps_optimizers=True):
    """Return a program whose turns of four steps train the common (c) or a personal (p) model."""

    def program(number, options):
        models = {"c": network(), "p": network()}
        optimizers = {}
        site = attach(models["c"], num_samples=1, total_steps=4 * len(turns), **options)
        for turn in turns:
            if not (keeps_optimizers and turn in optimizers):
                optimizers[turn] = SGD(models[turn].parameters(), lr=1)
            for _ in range(4):
                descend(models[turn], optimizers[turn], -1 - 2 * number)
                site.step()
        return values(models["c"])

    return program


@pytest.mark.parametrize("keeps_optimizers", [True, False])
@pytest.mark.parametrize("turns", ["cpcp", "pcpc", "cppcpp"])
@pytest.mark.thorough
def test_a_personal_model_may_be_trained_for_several_rounds(turns, keeps_optimizers):
    assert at_two_sites(in_turns(turns, keeps_optimizers=keeps_optimizers)) == [{17}, {17}]


def test_a_copy_that_takes_most_of_the_run_is_refused():
    assert [type(each) for each in at_two_sites(in_turns("cpp"))] == [UpdateError] * 2


@pytest.mark.thorough
def test_a_copy_may_be_written_back_after_each_epoch():
    def program(number, options):
        model = network()
        site = attach(model, num_samples=1, total_steps=12, **options)
        for _ in range(2):
            local = copy.deepcopy(model)
            for step in range(6):
                descend(local, SGD(local.parameters(), lr=1), -1 - 2 * number)
                if step == 5:
                    model.load_state_dict(local.state_dict())
                site.step()
        return values(model)

    assert at_two_sites(program) == [{25}, {25}]


def test_two_fused_optimizers_may_use_one_graph_with_batch_norm():
    def program(number, options):
        layers = [nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4), nn.BatchNorm1d(4)]
        model = nn.Sequential(*layers)
        optimizers = [Adam(part.parameters(), fused=True) for part in (model[2:], model[:2])]
        site = attach(model, num_samples=1, total_steps=4, **options)
        while not site.is_finished:
            output = model(torch.arange(16.0).view(4, 4) + number)
            for sign, optimizer in zip((1, -1), optimizers, strict=True):
                optimizer.zero_grad()
                (sign * output[0].sum()).backward(retain_graph=True)
                optimizer.step()
            site.step()
        return values(model)

    first, second = at_two_sites(program)
    assert first == second


def test_an_embedding_that_grows_is_told_the_way_out():
    model = nn.Embedding(2, 2)
    with alone(model, rounds=2) as site:
        model.weight = nn.Parameter(torch.zeros(3, 2))
        with pytest.raises(ConfigError, match="its final size before you join"):
            site.step()
        model.weight = nn.Parameter(torch.zeros(2, 2))
        round_ends(site)


@pytest.mark.slow
def test_evaluate_may_call_the_trainer(tmp_path):
    hf = pytest.importorskip("transformers")
    rows = [{"x": torch.ones(1)}] * 4

    class Model(nn.Linear):
        def forward(self, x, return_loss=True):
            return {"loss": super().forward(x).sum()}

    def program(number, options):
        if number:
            return round_ends(attach(Model(1, 1), num_samples=1, **options))
        arguments = hf.TrainingArguments(
            str(tmp_path), max_steps=4, eval_strategy="steps", eval_steps=2, save_steps=2,
            use_cpu=True, metric_for_best_model="loss", report_to=[], disable_tqdm=True,
        )  # fmt: skip
        trainer = hf.Trainer(Model(1, 1), arguments, None, rows, rows)
        callback = p2pfl_torrent.HuggingFaceCallback(
            evaluate=lambda _: trainer.evaluate(), **options
        )
        trainer.add_callback(callback)
        trainer.train()
        return trainer.state.best_model_checkpoint

    assert at_two_sites(program, rounds=2)[0].endswith("checkpoint-4")

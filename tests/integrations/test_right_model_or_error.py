"""A program whose training would not reach the swarm's model is stopped, and the advice works.

The first site's gradients are -1 and the second's are -3, so a step adds 2 to the average.
"""

import copy
import threading

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import SGD
from torch.optim.swa_utils import AveragedModel

from p2pfl_torrent import ConfigError, P2PFLWarning, UpdateError, attach
from p2pfl_torrent.integrations.sample_counts import SampleCount
from p2pfl_torrent.integrations.trainer_schedule import TrainerSchedule
from p2pfl_torrent.integrations.training import Training
from p2pfl_torrent.peer.model.replaced_buffers import seem_random
from tests.integrations.entry_points import (
    ENTRY_POINTS,
    at_two_sites,
    descend,
    federate,
    network,
    values,
)
from tests.integrations.test_site import ALONE

pytestmark = pytest.mark.filterwarnings("ignore:.*(configure_optimizers|many workers|LeafSpec)")
SLOPES = (-1, -3)


def assert_refused(results, kind, text):
    assert [type(each) for each in results] == [kind, kind]
    assert all(text in str(each) for each in results)


def copying(entry, *, trains_copy, writes_back=()):
    def program(number, options):
        given = network()
        model = copy.deepcopy(given) if trains_copy else given

        def train(round):
            if writes_back:
                model.load_state_dict(given.state_dict())
            descend(model, SGD(model.parameters(), lr=1), SLOPES[number])
            if round in writes_back:
                given.load_state_dict(model.state_dict())

        return values(federate(entry, given, train, options))

    return program


@pytest.mark.parametrize("entry", ENTRY_POINTS)
def test_a_trained_copy_is_refused_and_the_model_itself_is_averaged(entry):
    results = at_two_sites(copying(entry, trains_copy=True))
    assert_refused(results, UpdateError, "Give the peer the same object that you train")
    assert at_two_sites(copying(entry, trains_copy=False)) == [{7}, {7}]


@pytest.mark.thorough
def test_a_copy_may_be_trained_if_it_is_sometimes_written_back():
    assert at_two_sites(copying("attach", trains_copy=True, writes_back=[1])) == [{3}, {3}]


@pytest.mark.thorough
def test_a_program_may_reject_its_first_copies_but_not_all():
    assert at_two_sites(copying("attach", trains_copy=True, writes_back=[3])) == [{3}, {3}]
    results = at_two_sites(copying("attach", trains_copy=True, writes_back=[4]))
    assert_refused(results, UpdateError, "trains a copy")


@pytest.mark.thorough
def test_a_program_may_choose_the_model_itself_among_its_copies_in_every_round():
    def program(number, options):
        model = network()

        def train(round):
            candidate = copy.deepcopy(model)
            descend(candidate, SGD(candidate.parameters(), lr=1), -2)
            model.load_state_dict([candidate, model][number].state_dict())

        return values(federate("attach", model, train, options))

    assert at_two_sites(program) == [{4}, {4}]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("rounds_of_copy", "is_refused"),
    [({2}, False), ({2, 3}, True), ({1}, False), ({1, 2, 3}, True)],
)
def test_a_copy_that_is_made_later_is_told_from_a_teacher_that_takes_turns(
    rounds_of_copy, is_refused
):
    def program(number, options):
        models = [network(), network()]
        optimizers = [SGD(each.parameters(), lr=1) for each in models]

        def train(round):
            which = round in rounds_of_copy
            descend(models[which], optimizers[which], SLOPES[number])

        return values(federate("attach", models[0], train, options))

    if is_refused:
        assert_refused(at_two_sites(program), UpdateError, "trains a copy")
    else:
        assert at_two_sites(program) == [{5}, {5}]


@pytest.mark.thorough
@pytest.mark.parametrize("idling", ["no rate", "no steps"])
def test_a_site_may_leave_its_model_as_it_is_while_another_trains_in_its_process(idling):
    def program(number, options):
        model = network()
        optimizer = SGD(model.parameters(), lr=number)

        def train(round):
            if number or idling == "no rate":
                descend(model, optimizer, -2)

        return values(federate("attach", model, train, options))

    assert at_two_sites(program) == [{4}, {4}]


def averaging(entry, *, is_attached=False, first_round=1, of_swarm=False):
    turns = threading.Barrier(2, timeout=60)

    def program(number, options):
        model = network()
        optimizer = SGD(model.parameters(), lr=1)
        averages = [AveragedModel(model)] if first_round == 1 else []

        def train(round):
            if round == first_round > 1:
                averages.append(AveragedModel(model))
            if of_swarm:
                if number:  # the other site of this process has begun to train by then
                    turns.wait()
                averages[0].update_parameters(model)
            descend(model, optimizer, SLOPES[number])
            if of_swarm:
                for _ in range(2 - number):
                    turns.wait()
            elif averages:
                averages[0].update_parameters(model)

        federate(entry, nn.ModuleList([model, *averages]) if is_attached else model, train, options)
        return values(averages[0])

    return program


@pytest.mark.parametrize("entry", ENTRY_POINTS)
def test_a_moving_average_is_refused_unless_it_is_attached_or_private(entry):
    results = at_two_sites(averaging(entry))
    assert_refused(results, UpdateError, "add AveragedModel to chunk.exclude")
    assert at_two_sites(averaging(entry, is_attached=True)) == [{5}, {5}]
    assert at_two_sites(averaging(entry), chunk__exclude=["AveragedModel"]) == [{4}, {6}]


@pytest.mark.thorough
def test_a_moving_average_that_begins_late_is_refused_too():
    assert_refused(at_two_sites(averaging("attach", first_round=3)), UpdateError, "moving average")


@pytest.mark.thorough
def test_a_moving_average_of_the_swarms_models_needs_no_exchange():
    assert at_two_sites(averaging("attach", of_swarm=True)) == [{3}, {3}]


@pytest.mark.thorough
def test_a_moving_average_may_follow_a_private_model_of_the_same_shapes():
    def program(number, options):
        models = [network(), network()]
        average = AveragedModel(models[1])

        def train(round):
            for model in models:
                descend(model, SGD(model.parameters(), lr=1), SLOPES[number])
            average.update_parameters(models[1])

        return values(federate("attach", models[0], train, options))

    assert at_two_sites(program) == [{7}, {7}]


def unfreezing(entry, folder, run):
    """The first layer is frozen until round 2 of the first run."""

    def program(number, options):
        model = network()
        model[0].requires_grad_(False)
        optimizer = SGD(model.parameters(), lr=1)
        options = options | {"state_dir": folder / f"{number}-{run}"}
        if run == 2:
            options["storage__previous_dir"] = str(folder / f"{number}-1")

        def train(round):
            model[0].requires_grad_(round > 1 or run == 2)
            descend(model, optimizer, SLOPES[number])

        return [values(each) for each in federate(entry, model, train, options)]

    return program


@pytest.mark.parametrize("entry", ENTRY_POINTS)
def test_training_a_frozen_layer_is_refused_and_a_next_run_goes_on(entry, tmp_path):
    results = at_two_sites(unfreezing(entry, tmp_path, 1))
    assert_refused(results, UpdateError, "chunk.frozen: send")
    assert f"storage.previous_dir to {tmp_path / '0-1'}" in str(results[0])

    with pytest.warns(P2PFLWarning, match="previous run has not exchanged 0.weight"):
        results = at_two_sites(unfreezing(entry, tmp_path, 2), chunk__frozen="send")
    assert results == [[{7}, {9}]] * 2


@pytest.mark.parametrize("is_early", [False, True])
def test_a_layer_must_be_added_before_joining(is_early):
    def program(number, options):
        model = network()[:1].extend(network()[1:] if is_early else [])

        def train(round):
            if len(model) == 1:
                model.append(network()[1])
            descend(model, SGD(model.parameters(), lr=1), SLOPES[number])

        return values(federate("attach", model, train, options))

    if is_early:
        assert at_two_sites(program) == [{7}, {7}]
    else:
        assert_refused(at_two_sites(program), UpdateError, "now trains 1.bias and 1.weight")


def counting(steps, **length):
    def program(number, options):
        model = network()
        optimizer = SGD(model.parameters(), lr=1)
        with attach(model, num_samples=1, **length, **options) as site:
            for _ in range(steps):
                descend(model, optimizer, SLOPES[number])
                site.step()
        return values(model)

    return program


def test_steps_beyond_all_rounds_are_refused_and_count_with_a_length():
    assert_refused(at_two_sites(counting(12)), ConfigError, "Pass total_steps")
    assert at_two_sites(counting(12, total_steps=12)) == [{25}, {25}]


@pytest.mark.thorough
def test_a_length_that_is_a_little_short_only_warns():
    with pytest.warns(P2PFLWarning, match="undoes further training"):
        assert at_two_sites(counting(22, total_steps=20, rounds=2)) == [{41}, {41}]
    with pytest.warns(P2PFLWarning, match="undoes further training"):
        results = at_two_sites(counting(23, total_steps=20, rounds=2))
    assert_refused(results, ConfigError, "Pass total_steps")


def test_a_callback_that_doubts_its_samples_asks_for_their_number():
    def fit(number, options, num_samples):
        model = network()
        schedule = TrainerSchedule(None, None, num_samples, options)
        doubted = SampleCount(5, "a Sampler chooses the samples")
        schedule.begin(Training(model, lambda: doubted, epoch=1, total=1))
        descend(model, SGD(model.parameters(), lr=1), SLOPES[number])
        schedule.step(lambda: None)
        schedule.end()
        return values(model)

    with pytest.raises(ConfigError, match=r"because a Sampler chooses.*pass num_samples="):
        fit(0, {"show_progress": False}, None)
    assert at_two_sites(lambda k, options: fit(k, options, [3, 1][k])) == [{2.5}, {2.5}]


def test_scores_and_statistics_under_autocast_are_of_the_present_weights():
    def program(number, options):
        model = nn.Sequential(network()[1], nn.BatchNorm1d(1, affine=False))
        optimizer = SGD(model.parameters(), lr=1)
        x = torch.ones(2, 2)
        site = attach(
            model,
            num_samples=1,
            total_steps=1,
            evaluate=lambda model: {"loss": model[0](x).mean().item()},
            calibration=[x],
            chunk__norm_policy="recalibrate",
            **options,
        )
        with torch.autocast("cpu", torch.bfloat16):
            model[0](x)
            descend(model, optimizer, SLOPES[number])
            site.step()
            output = model[0](x).mean().item()
        [report] = site.reports
        return report.loss_before, report.loss_after, model[1].running_mean.item(), output

    assert at_two_sites(program) == [(6, 9, 9, 9), (12, 9, 9, 9)]


def test_a_step_under_autocast_has_gradients_after_scores_without_them():
    model = network()
    x = torch.ones(1, 2)
    evaluate = torch.no_grad()(lambda model: {"loss": model(x).item()})
    site = attach(model, num_samples=1, total_steps=1, evaluate=evaluate, **ALONE)
    with torch.autocast("cpu", torch.bfloat16):
        site.step()
        model(x).backward()
    assert all(each.grad is not None for each in model.parameters())


class WithMasterWeights(torch.optim.Optimizer):
    """Steps a float32 copy in its state, and writes that into the parameter."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            master = self.state[parameter].setdefault("master", parameter.float().clone())
            parameter.copy_(master.sub_(parameter.grad))


@pytest.mark.parametrize("entry", ENTRY_POINTS)
def test_master_weights_in_an_optimizers_state_get_the_average(entry):
    def program(number, options):
        model = network().bfloat16()
        optimizer = WithMasterWeights(model.parameters())
        slope = SLOPES[number]
        # Each site's own path would lead to the same mean, so the slope depends on the weights.
        train = lambda _: descend(model, optimizer, slope * model[1].bias.item())  # noqa: E731
        return values(federate(entry, model, train, options, rounds=2))

    assert at_two_sites(program) == [{9}, {9}]


@pytest.mark.parametrize("is_passed", [False, True])
def test_float32_copies_that_are_trained_in_place_of_the_model_get_the_average(is_passed):
    def program(number, options):
        model = network().bfloat16()
        masters = nn.ParameterList(each.detach().float() for each in model.parameters())
        optimizer = SGD(masters, lr=1)

        def train(round):
            descend(masters, optimizer, SLOPES[number] * masters[0][0, 0].item())
            for parameter, master in zip(model.parameters(), masters, strict=True):
                parameter.data.copy_(master)

        options = options | ({"optimizer": optimizer} if is_passed else {})
        return values(federate("attach", model, train, options, rounds=2))

    assert at_two_sites(program) == [{9}, {9}]


def with_slow_weights(entry, remedy=""):
    class SlowSGD(SGD):
        """Moves a quarter of the way to weights of its own. It is known by its option."""

        def __init__(self, parameters):
            super().__init__(parameters, lr=1)
            self.defaults["lookahead_alpha"] = 0.25

        @torch.no_grad()
        def step(self):
            for parameter in self.param_groups[0]["params"]:
                own = self.state[parameter].setdefault("own", parameter.clone())
                parameter.lerp_(own.sub_(4 * parameter.grad), 0.25)

    def program(number, options):
        model = network()
        optimizers = [SlowSGD(model.parameters())]
        if remedy == "reset":
            options = options | {"federate__on_merge": "reset", "optimizer": optimizers[0]}

        def train(round):
            if remedy == "anew":
                optimizers.append(SlowSGD(model.parameters()))
            for parameter, state in optimizers[0].state.items() if remedy == "copied" else ():
                state["own"].data.copy_(parameter)
            descend(model, optimizers[-1], SLOPES[number])

        return values(federate(entry, model, train, options))

    return program


@pytest.mark.parametrize("entry", ENTRY_POINTS)
def test_an_optimizer_that_returns_to_its_own_weights_is_refused_unless_it_is_reset(entry):
    results = at_two_sites(with_slow_weights(entry))
    assert_refused(results, UpdateError, "SlowSGD keeps weights of its own")
    assert "federate.on_merge: reset" in str(results[0])
    assert at_two_sites(with_slow_weights(entry, "reset")) == [{7}, {7}]


@pytest.mark.thorough
@pytest.mark.parametrize("remedy", ["anew", "copied"])
def test_a_program_may_renew_such_an_optimizer_itself(remedy):
    assert at_two_sites(with_slow_weights("attach", remedy)) == [{7}, {7}]


def with_head(entry, *, is_attached=False, has_own_optimizer=False):
    def program(number, options):
        whole = network()
        parts = list(whole) if has_own_optimizer else [whole]
        optimizers = [SGD(part.parameters(), lr=1) for part in parts]

        def train(round):
            for part, optimizer in zip(parts, optimizers, strict=True):
                descend(part, optimizer, SLOPES[number])

        federate(entry, whole if is_attached else whole[:1], train, options)
        return [values(layer) for layer in whole]

    return program


@pytest.mark.parametrize("entry", ENTRY_POINTS)
def test_a_head_outside_the_model_is_refused_unless_it_is_private(entry):
    assert_refused(
        at_two_sites(with_head(entry)), UpdateError, "chunk__exclude=['outside the model']"
    )
    private = at_two_sites(with_head(entry), chunk__exclude=["outside the model"])
    assert private == [[{7}, {4}], [{7}, {10}]]


@pytest.mark.thorough
def test_a_head_may_be_attached_or_have_its_own_optimizer():
    assert at_two_sites(with_head("attach", is_attached=True)) == [[{7}, {7}]] * 2
    assert at_two_sites(with_head("attach", has_own_optimizer=True)) == [[{7}, {4}], [{7}, {10}]]


@pytest.mark.thorough
def test_a_stored_run_with_a_head_outside_continues(tmp_path):
    def program(number, options):
        return with_head("attach")(number, options | {"state_dir": tmp_path / str(number)})

    at_two_sites(program, rounds=1, chunk__exclude=["outside the model"])
    with pytest.warns(P2PFLWarning, match="trains tensors outside the model"):
        assert at_two_sites(program, rounds=2) == [[{5}, {2}], [{5}, {4}]]


def with_buffer(make):
    def program(number, options):
        model = network()
        model.register_buffer("scale", make(torch.Generator().manual_seed(number), number))
        optimizer = SGD(model.parameters(), lr=1)
        train = lambda _: descend(model, optimizer, SLOPES[number])  # noqa: E731
        return values(federate("attach", model, train, options | {"federate__wait_timeout": 0.1}))

    return program


@pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")  # of the site that is left alone
def test_a_site_whose_own_scale_is_replaced_is_refused_unless_that_is_private():
    program = with_buffer(lambda _, number: torch.tensor(2.0 + number))
    _, error = at_two_sites(program, federate__absence_timeout=0)
    assert isinstance(error, UpdateError)
    assert "list them in chunk.exclude" in str(error)
    assert "p2pfl_torrent.agree" in str(error)
    assert at_two_sites(program, chunk__exclude=["scale"]) == [{7}, {7}]


@pytest.mark.thorough
def test_a_random_buffer_needs_no_seed():
    with pytest.warns(P2PFLWarning, match="Joining has replaced"):
        results = at_two_sites(with_buffer(lambda rng, _: torch.randn(32, generator=rng)))
    assert results == [{7}, {7}]


@pytest.mark.parametrize("size", [16, 100, 5000])
def test_random_values_are_told_from_statistics(size):
    rng = np.random.default_rng(size)
    for draw in (rng.normal, rng.uniform, lambda size: rng.permutation(size) * 1.0):
        assert seem_random(draw(size=size), draw(size=size))
    means = rng.uniform(size=size)
    assert not seem_random(means, means + rng.normal(0, 0.02, size))
    assert not seem_random(means, 4 + rng.uniform(size=size))


@pytest.mark.parametrize("mode", ["reduce", pytest.param("swarm", marks=pytest.mark.thorough)])
def test_small_increments_of_a_count_add_up(mode):
    def program(number, options):
        model = network()
        model.register_buffer("counts", torch.zeros(100, dtype=torch.long))
        site = attach(model, num_samples=1 + 2 * number, **options)
        while not site.is_finished:
            model.counts += number == 0
            site.step()
        return model.counts.tolist()

    first, second = at_two_sites(program, rounds=8, federate__mode=mode)
    assert first == second
    assert set(first) <= {1, 2, 3}
    assert sum(first) == pytest.approx(200, abs=15)


@pytest.mark.slow
def test_a_backbone_that_lightning_unfreezes_later_is_exchanged():
    import lightning.pytorch as lightning

    from p2pfl_torrent import LightningCallback

    class Module(lightning.LightningModule):
        def __init__(self, slope):
            super().__init__()
            self.slope = slope
            self.backbone, self.head = network()

        def training_step(self, batch):
            return sum(self.slope * each.sum() for each in self.parameters())

        def configure_optimizers(self):
            return SGD(self.head.parameters(), lr=1)

    def program(number, options):
        tuning = lightning.callbacks.BackboneFinetuning(1, backbone_initial_lr=1)
        quiet = ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary")
        trainer = lightning.Trainer(
            max_epochs=2,
            callbacks=[tuning, LightningCallback(**options)],
            accelerator="cpu",
            **dict.fromkeys(quiet, False),
        )
        trainer.fit(module := Module(SLOPES[number]), torch.utils.data.DataLoader([0]))
        return values(module.backbone), values(module.head)

    assert at_two_sites(program) == [({3}, {5})] * 2

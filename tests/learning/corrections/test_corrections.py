"""The corrections for unlike data, with each kind of optimizer, step and BatchNorm layer."""

import copy
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn, optim
from torch.utils._python_dispatch import TorchDispatchMode

from p2pfl_torrent.core.model.control_variates import SHARES, with_controls
from p2pfl_torrent.core.model.drift_correction import STEPS, WHOLE_SHARE
from p2pfl_torrent.core.model.restated_norms import MAX_LEVERAGE, NormValues, Restatement, is_undone
from p2pfl_torrent.learning.corrections.corrected_steps import CorrectedSteps
from p2pfl_torrent.learning.corrections.round_corrections import Corrections
from p2pfl_torrent.learning.demo.sgd import SGD
from p2pfl_torrent.learning.state import describe, load_arrays, snapshot
from tests.torchscript import scripted

SWARM, OWN, EARLIER_STEPS = 0.75, 0.25, 2
X = torch.randn(32, 3, generator=torch.Generator().manual_seed(0))


class Site:
    """A site in a later round, whose gradients get 0.5 added, and whose inputs are 3 x + 2."""

    def __init__(self, model, optimizer, *, corrects_drift=True, variance=9, **begin):
        self.model = model
        self.spec = describe(model)
        self.start = start = snapshot(model, self.spec)
        for tensor in with_controls(self.spec).tensors[len(self.spec.tensors) :]:
            start[tensor.name] = np.full(tensor.shape, SWARM, np.float32)
            start[f"{tensor.name}:own"] = np.full(tensor.shape, OWN, np.float32)
        count = len(list(model.parameters()))
        start[SHARES] = np.full(count, WHOLE_SHARE, np.float32)
        start[STEPS] = np.full(count, EARLIER_STEPS, np.float32)
        for name in list(start):
            if "running_" in name:
                start[f"{name}:own"] = np.full(3, 2 if "mean" in name else variance, np.float32)
        steps = CorrectedSteps(model, optimizer)
        self.corrections = Corrections(
            model, self.spec, steps, corrects_drift=corrects_drift, restates_norms=True
        )
        self.corrections.begin(start, **begin)

    def update(self):
        return self.corrections.complete(snapshot(self.model, self.spec))

    def sent_model(self):
        model = copy.deepcopy(self.model).eval()
        update = self.update()
        load_arrays(model, self.spec, {t.name: update[t.name] for t in self.spec.tensors})
        return model


def line(dtype=torch.float32):
    model = nn.Linear(3, 1, bias=False).to(dtype)
    nn.init.zeros_(model.weight)
    return model


def backward(model, slope):
    model.zero_grad()
    (slope * model.weight.sum()).backward()


class Wrapper:
    """As Lookahead, and the wrapper of Accelerate."""

    def __init__(self, parameters):
        self.inner = optim.Adam(parameters)
        self.param_groups = self.inner.param_groups

    def step(self):
        self.inner.step()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(
    "make", [optim.AdamW, optim.RMSprop, partial(SGD, lr=0.1, momentum=0.9), Wrapper]
)
def test_an_optimizer_steps_as_if_the_loss_had_the_offset(make, dtype):
    model, plain = line(dtype), line(dtype)
    optimizer, plain_optimizer = make(model.parameters()), make(plain.parameters())
    site = Site(model, optimizer)
    for slope in (64, -32, 2**-6):
        backward(model, slope)
        optimizer.step()
        backward(plain, slope + SWARM - OWN)
        plain_optimizer.step()

    assert torch.equal(model.weight, plain.weight)
    np.testing.assert_allclose(site.update()["weight:c"], (2 * OWN + 32 + 2**-6) / 5, rtol=1e-6)


@pytest.mark.parametrize("position", [0, 20])
def test_one_huge_gradient_does_not_become_the_offset_of_later_rounds(position):
    model = line()
    site = Site(model, optimizer := optim.Adam(model.parameters()))
    for step in range(30):
        backward(model, 1e5 if step == position else 1)
        optimizer.step()
    np.testing.assert_allclose(site.update()["weight:c"], (2 * OWN + 30) / 32, rtol=1e-5)


def test_no_gradient_is_read_before_a_subclass_has_added_its_noise():
    class Private(optim.SGD):
        def step(self):
            model.weight.grad += torch.randn(3)
            super().step()

    model = line()
    site = Site(model, optimizer := Private(model.parameters(), lr=1))
    backward(model, 1)
    optimizer.step()
    assert not site.update()["weight:c"].any()


@pytest.mark.parametrize("is_scaled", [False, True])
def test_a_value_whose_gradient_is_zero_gets_no_offset(is_scaled):
    model = line()
    Site(model, optimizer := SGD(model.parameters(), lr=1, momentum=0))
    if is_scaled:
        optimizer.found_inf = torch.tensor(0.0)
    model.weight.grad = torch.tensor([[1.0, 0.0, -2.0]])
    optimizer.step()
    assert model.weight.tolist() == [[-1.5, 0, 1.5]]


def test_an_embeddings_unused_rows_get_their_offset():
    model = nn.Embedding(2, 1)
    Site(model, optimizer := optim.SGD(model.parameters(), lr=1))
    model(torch.tensor(0)).backward()
    optimizer.step()
    assert model.weight.grad.tolist() == [[1.5], [0.5]]


@pytest.mark.parametrize("gets_gradient", ["never", "before the step", "after the step"])
def test_a_part_outside_the_optimizer_is_uncorrected_only_if_it_gets_gradients(gets_gradient):
    trained, other = model = nn.ModuleList([line(), line()])
    site = Site(model, optimizer := optim.SGD(trained.parameters(), lr=1))
    backward(trained, 1)
    if gets_gradient == "before the step":
        backward(other, 1)
    optimizer.step()
    model.zero_grad()
    if gets_gradient == "after the step":
        backward(other, 1)
    other.load_state_dict(trained.state_dict())
    expected = [] if gets_gradient == "never" else ["1.weight"]
    assert site.corrections.uncorrected(site.update()) == expected


def test_a_step_with_a_closure_is_corrected():
    model = line()
    Site(model, optimizer := optim.SGD(model.parameters(), lr=1))
    optimizer.step(partial(backward, model, 2))
    assert model.weight.unique().item() == -2.5


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # from what torch imports
def test_a_compiled_step_is_corrected_and_not_compiled_again_in_each_round():
    model = line()
    site = Site(model, optimizer := optim.SGD(model.parameters(), lr=1))
    graphs, counts = [], []
    step = torch.compile(lambda: optimizer.step(), backend=lambda g, _: graphs.append(g) or g)
    for _ in range(4):
        site.corrections.begin(site.start)
        backward(model, 2)
        step()
        counts.append(len(graphs))
    assert model.weight.unique().item() == -10
    assert len(set(counts)) == 1


@pytest.mark.parametrize("unscales", [False, True])
@pytest.mark.parametrize("fused", [False, True])
def test_scaled_gradients_count_unscaled_and_skipped_steps_not_at_all(fused, unscales):
    model = line()
    site = Site(model, optimizer := optim.SGD(model.parameters(), lr=1, fused=fused))
    scaler = torch.amp.GradScaler("cpu")
    for slope in (1, float("inf"), 3):
        optimizer.zero_grad()
        scaler.scale(slope * model.weight.sum()).backward()
        if unscales:
            scaler.unscale_(optimizer)
        scaler.step(optimizer)
        scaler.update()

    assert model.weight.unique().item() == -5
    np.testing.assert_allclose(site.update()["weight:c"], (OWN + 2) / 2)


def test_parameters_with_sparse_gradients_or_none_are_left_out():
    model = nn.ModuleList([nn.Embedding(4, 2, sparse=True), line(), line()])
    optimizers = [optim.SparseAdam(model[0].parameters()), optim.Adam(model[1:].parameters())]
    site = Site(model, optimizers)
    (model[0](torch.tensor([1])).sum() + model[2].weight.sum()).backward()
    for optimizer in optimizers:
        optimizer.step()

    update = site.update()
    assert update[SHARES].tolist() == [0, 0, WHOLE_SHARE]
    assert not update["0.weight:c"].any()
    assert not model[1].weight.any()
    assert not site.corrections.uncorrected(update)


def test_a_gradient_that_two_optimizers_use_is_corrected_once():
    model = line()
    Site(model, optimizers := [optim.SGD(model.parameters(), lr=1) for _ in range(2)])
    backward(model, 1)
    for optimizer in optimizers:
        optimizer.step()
    assert model.weight.unique().item() == -3


def test_a_site_that_resumes_after_a_rounds_last_step_keeps_its_mean_gradient():
    model = line()
    update = Site(model, optim.Adam(model.parameters()), is_resumed=True).update()
    assert (update["weight:c"] == OWN).all()
    assert update[STEPS] == EARLIER_STEPS


@pytest.mark.parametrize("is_scaled", [False, True])
def test_no_step_reads_a_value_from_the_device(is_scaled):
    operators = set()

    class Recorder(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            result = function(*args, **kwargs or {})
            operators.add((function.__name__, isinstance(result, (bool, int, float))))
            return result

    model = nn.BatchNorm1d(3)
    Site(model, optimizer := SGD(model.parameters(), lr=0.1, momentum=0), is_resumed=True)
    if is_scaled:
        optimizer.grad_scale, optimizer.found_inf = torch.tensor(2.0), torch.tensor(0.0)
    model(X).sum().backward()
    with Recorder():
        optimizer.step()

    assert ("where.self", False) in operators
    assert not [name for name, returns_number in operators if returns_number]


# --- BatchNorm -----------------------------------------------------------------------------------


def norm(dtype=torch.float32):
    layer = nn.BatchNorm1d(3)
    with torch.no_grad():
        layer.weight.copy_(torch.tensor([0.7, -1.3, 2.1]))
        layer.bias.copy_(torch.tensor([0.1, 0.2, -0.3]))
    return nn.Sequential(layer).to(dtype)


def train(model, optimizer, steps):
    for _ in range(steps):
        optimizer.zero_grad()
        (model((3 * X + 2).to(next(model.parameters()))) - 1).square().mean().backward()
        optimizer.step()


@pytest.mark.filterwarnings("ignore:.*jit.script")
@pytest.mark.parametrize("wrap", [lambda model: model, scripted, nn.DataParallel])
def test_the_first_step_gives_a_layer_the_sites_statistics_and_keeps_its_function(wrap):
    model = wrap(norm())
    Site(model, optimizer := optim.SGD(model.parameters(), lr=0), corrects_drift=False)
    assert all(
        map(torch.equal, model.state_dict().values(), norm().state_dict().values(), strict=True)
    )
    train(model.eval(), optimizer, 1)

    assert next(model.buffers()).tolist() == [2, 2, 2]
    torch.testing.assert_close(model.eval()(X), norm().eval()(X))


@pytest.mark.filterwarnings("ignore:.*jit.script")
@pytest.mark.parametrize("wrap", [lambda model: model, scripted])
@pytest.mark.parametrize("momentum", [0.1, 1.0, None])
@pytest.mark.parametrize("passes", [1, 3])
def test_the_statistics_keep_what_was_measured_before_the_first_step(passes, momentum, wrap):
    model = nn.BatchNorm1d(3, momentum=momentum)
    model.num_batches_tracked += 5
    expected = copy.deepcopy(model)
    expected.running_mean.fill_(2)
    expected.running_var.fill_(9)
    model = wrap(model)
    Site(model, optimizer := optim.SGD(model.parameters(), lr=0))
    for _ in range(passes):
        model(X).sum().backward()
        expected(X)
    optimizer.step()
    torch.testing.assert_close(list(model.buffers()), list(expected.buffers()))


@pytest.mark.parametrize("variance", [9, 0])
@pytest.mark.parametrize("steps_before", [0, 1])
def test_a_pruned_channel_is_sent_as_zeros(steps_before, variance):
    model = norm()
    site = Site(model, optimizer := optim.SGD(model.parameters(), lr=0), variance=variance)
    train(model, optimizer, steps_before)
    for parameter in model.parameters():
        parameter.data[1] = 0
    train(model, optimizer, 1)
    assert [each[1] for each in site.sent_model().parameters()] == [0, 0]


def test_a_variance_that_has_overflowed_does_not_become_nan():
    model = norm()
    model[0].running_var.fill_(torch.inf)
    Site(model, optimizer := optim.SGD(model.parameters(), lr=0), variance=np.inf)
    train(model, optimizer, 1)
    assert model[0].running_var.isinf().all()


def test_weights_that_are_written_before_the_first_step_are_sent_as_written():
    model = norm()
    site = Site(model, optimizer := optim.SGD(model.parameters(), lr=0))
    written = [parameter.data.mul_(0.8).clone() for parameter in model.parameters()]
    train(model, optimizer, 1)
    torch.testing.assert_close(list(site.sent_model().parameters()), written)


@pytest.mark.parametrize(
    ("share", "other_change", "is_expected"),
    [(0.3, 0.2, True), (0.45, 0.1, True), (0.2, 0.4, True), (0.2, -0.7, False), (0.55, 0, False)],
    ids=["little is left", "clipped", "weight decay", "training elsewhere", "most is left"],
)
def test_what_training_has_left_of_a_restatement_decides_whether_it_is_undone(
    share, other_change, is_expected
):
    ones = np.ones(2)
    start = NormValues(ones, 0 * ones, 0 * ones, ones)._asdict()
    restatement = Restatement(start, start | {"running_mean": ones}, prefix="", eps=0)
    # The restatement adds 1 to the bias, so a change of the weight has another direction.
    trained = restatement.restated._replace(weight=ones - other_change, bias=share * ones)
    assert is_undone({restatement: trained}) == is_expected


def test_the_update_has_the_weights_converted_back_and_the_sites_statistics():
    [layer] = model = norm()
    site = Site(model, optimizer := optim.Adam(model.parameters(), 0.05), corrects_drift=False)
    train(model, optimizer, 5)

    [sent] = site.sent_model()
    torch.testing.assert_close(sent.weight, layer.weight / 3)
    torch.testing.assert_close(sent.bias, layer.bias - 2 * sent.weight, atol=1e-4, rtol=0)
    assert all(map(torch.equal, sent.buffers(), layer.buffers(), strict=True))


def test_a_constant_channel_is_sent_with_a_variance_that_covers_its_distance():
    model = norm()
    site = Site(model, optimizer := optim.SGD(model.parameters(), lr=0), variance=1e-6)
    for _ in range(2):
        model(torch.full((4, 3), 2.0)).sum().backward()
        optimizer.step()

    update = site.update()
    np.testing.assert_allclose(update["0.running_var"], (2 / MAX_LEVERAGE) ** 2)
    assert update["0.running_var:own"].max() < 1e-6


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("steps", [0, 2])
def test_a_layer_that_learns_nothing_is_sent_back_bit_for_bit(dtype, steps):
    model = norm(dtype).eval()
    site = Site(model, optimizer := optim.SGD(model.parameters(), lr=0))
    train(model, optimizer, steps)
    update = site.update()
    assert all(np.array_equal(update[t.name], site.start[t.name]) for t in site.spec.tensors)


def test_a_channel_that_was_constant_at_the_site_is_not_blown_up():
    model = norm()
    site = Site(model, optimizer := optim.Adam(model.parameters(), 0.01), variance=0)
    train(model, optimizer, 1)
    assert (site.sent_model()[0].weight - norm()[0].weight).abs().max() <= MAX_LEVERAGE * 0.01


@pytest.mark.parametrize("saved_after", [0, 2, 4])
def test_a_checkpoint_from_within_the_round_gives_the_same_update(saved_after):
    model, resumed = norm(), norm()
    site = Site(model, optimizer := optim.SGD(model.parameters(), 0.05), corrects_drift=False)
    train(model, optimizer, saved_after)
    new_optimizer = optim.SGD(resumed.parameters(), 0.05)
    restarted = Site(resumed, new_optimizer, corrects_drift=False, is_resumed=True)
    resumed.load_state_dict(model.state_dict())
    train(model, optimizer, 4 - saved_after)
    train(resumed, new_optimizer, 4 - saved_after)
    np.testing.assert_equal(restarted.update(), site.update())


def test_a_critics_step_leaves_the_generators_graph_usable():
    generator, critic = model = nn.ModuleList([norm(), norm()])
    Site(model, optimizers := [optim.Adam(part.parameters()) for part in model])
    fake = generator(X)
    critic(fake.detach()).sum().backward()
    optimizers[1].step()
    critic(fake).square().sum().backward()
    optimizers[0].step()
    torch.testing.assert_close(generator[0].running_mean, 0.9 * 2 + 0.1 * X.mean(0))


@pytest.mark.parametrize("kind", ["tied", "frozen bias"])
def test_a_layer_whose_bias_must_not_move_is_not_restated(kind):
    model = norm().extend(norm())
    if kind == "tied":
        model[1].bias = model[0].bias
    else:
        model[0].bias.requires_grad_(False)
    Site(model, optimizer := optim.SGD(model.parameters(), lr=0))
    train(model, optimizer, 1)
    assert torch.equal(model[0].bias, norm()[0].bias)


def test_frozen_layers_and_those_without_weights_or_statistics_are_sent_as_they_are():
    model = norm().requires_grad_(False)
    model.extend([nn.BatchNorm1d(3, affine=False), nn.BatchNorm1d(3, track_running_stats=False)])
    site = Site(model, optimizer := optim.Adam(model.parameters()))
    train(model, optimizer, 2)

    assert torch.equal(model[0].weight, norm()[0].weight)
    sent = site.sent_model()
    assert all(
        map(torch.equal, sent.state_dict().values(), model.state_dict().values(), strict=True)
    )

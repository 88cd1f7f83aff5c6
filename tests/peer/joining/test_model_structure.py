"""Joining compares what the tensors' names and shapes do not show."""

import dataclasses

import pytest
import torch
import trio
from safetensors.torch import load_file
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from p2pfl_torrent import AsyncPeer, ConfigError, GenesisMismatchError, PeerConfig
from p2pfl_torrent.cli import main
from p2pfl_torrent.config import explain_differences
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.core.terms.genesis import encode_terms
from p2pfl_torrent.core.terms.meanings import adopt_meanings
from p2pfl_torrent.integrations.trainer_schedule import TrainerSchedule
from p2pfl_torrent.integrations.training import Training
from p2pfl_torrent.peer.joining import swarm_search
from p2pfl_torrent.peer.model.local_model import LocalModel
from p2pfl_torrent.peer.model.unshared_part import UnsharedPart
from tests.integrations.entry_points import at_two_sites
from tests.peer.sites import Sites, are_equal, merged, nudge
from tests.peer.swarms import until


def terms_of(model, same=None, **keys):
    config = PeerConfig().with_values(**keys)
    local = LocalModel(config, model, evaluate=None, optimizer=None, calibration=None, same=same)
    return swarm_terms(config, local.spec)


def refusal(ours, theirs):
    """Why a site with our terms cannot join; empty if it can."""
    assert ours.model == theirs.model
    fits = adopt_meanings(ours.compared, theirs.compared) == theirs.compared
    return "" if fits else explain_differences(ours, theirs)


def between(*layers):
    return nn.Sequential(nn.Linear(4, 4), *layers, nn.Linear(4, 4))


def encoder(**options):
    return nn.TransformerEncoderLayer(4, options.pop("heads", 2), 4, **options)


class OwnConvolution(nn.Conv2d):
    def forward(self, x):
        return super().forward(nn.functional.pad(x, (1, 1, 1, 1)))


@pytest.mark.parametrize(
    ("ours", "theirs", "text"),
    [
        (
            nn.Conv2d(4, 4, 3, 2),
            nn.Conv2d(4, 4, 3),
            "stride=2, padding=0) here and Conv2d(stride=1",
        ),
        (nn.Conv1d(4, 4, 3, dilation=2), nn.Conv1d(4, 4, 3), "dilation=2"),
        (nn.ConvTranspose1d(4, 4, 3), nn.Conv1d(4, 4, 3), "ConvTranspose1d("),
        (nn.ReLU(), nn.Tanh(), "'1' is ReLU() here and Tanh() there"),
        (nn.LeakyReLU(0.2), nn.LeakyReLU(), "negative_slope=0.2"),
        (nn.MaxPool2d(2), nn.AvgPool2d(2), "MaxPool2d("),
        (nn.GroupNorm(2, 4), nn.GroupNorm(1, 4), "num_groups=2"),
        (nn.GroupNorm(1, 4), nn.LayerNorm(4), "LayerNorm() there"),
        (nn.RNN(4, 4, nonlinearity="relu"), nn.RNN(4, 4), "nonlinearity=relu"),
        (encoder(heads=4), encoder(), "'1.self_attn' is MultiheadAttention(num_heads=4) here"),
        (encoder(norm_first=True), encoder(), "norm_first=True"),
        (encoder(activation="gelu"), encoder(), "activation=gelu"),
    ],
)
def test_another_layer_is_named_and_can_be_allowed(ours, theirs, text):
    swarm = terms_of(between(theirs))
    assert text in refusal(terms_of(between(ours)), swarm)
    assert not refusal(terms_of(between(ours), {"layers": None}), swarm)


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        (nn.Dropout(0.1), nn.Dropout(0.5)),
        (nn.Dropout(), nn.Identity()),
        (nn.ReLU(inplace=True), nn.ReLU()),
        (nn.SyncBatchNorm(4, momentum=0.5), nn.BatchNorm2d(4)),
        (nn.Conv2d(4, 4, 3, (1, 1), "same"), nn.Conv2d(4, 4, 3, padding=1)),
        (OwnConvolution(4, 4, 3), nn.Conv2d(4, 4, 3, padding=1)),
        (nn.MaxPool2d((2, 2), 2), nn.MaxPool2d(2)),
        (encoder(activation=nn.GELU(), batch_first=True, dropout=0), encoder(activation="gelu")),
        (checkpoint_wrapper(encoder()), nn.DataParallel(encoder())),
    ],
)
def test_what_changes_no_weights_meaning_may_differ(ours, theirs):
    assert not refusal(terms_of(between(ours)), terms_of(between(theirs)))
    assert not refusal(terms_of(between(theirs)), terms_of(between(ours)))


def test_a_sigmoid_may_differ_only_at_the_output():
    assert refusal(terms_of(between(nn.Sigmoid())), terms_of(between(nn.Identity())))
    ours, theirs = (terms_of(between().append(last)) for last in (nn.Sigmoid(), nn.Identity()))
    assert not refusal(ours, theirs)


def test_wrappers_hide_no_difference():
    ours = nn.DataParallel(between(checkpoint_wrapper(encoder(heads=4))))
    assert "'1.self_attn'" in refusal(terms_of(ours), terms_of(between(encoder())))


def test_private_parts_and_the_layers_in_front_may_differ():
    def terms(size, activation):
        layers = [nn.Linear(4, 4), activation, nn.Conv1d(4, 4, 1, size), activation]
        return terms_of(nn.Sequential(nn.AvgPool1d(size), *layers), chunk__exclude=["3.*"])

    assert not refusal(terms(1, nn.ReLU()), terms(2, nn.Tanh()))


def test_a_frozen_base_is_compared_too():
    def terms(stride):
        torch.manual_seed(0)
        model = between(nn.Conv1d(4, 4, 1, stride).requires_grad_(False))
        return terms_of(model, chunk__frozen="compare")

    assert "stride=2" in refusal(terms(2), terms(1))


@pytest.mark.parametrize("other", [3, 500, 999])
def test_each_layer_of_a_deep_model_is_compared_within_a_small_genesis(other):
    layers = [nn.ReLU() for _ in range(1000)]
    swarm = terms_of(between(*layers))
    layers[other] = nn.Tanh()
    assert f"layer '{other + 1}' is Tanh()" in refusal(terms_of(between(*layers)), swarm)
    assert len(encode_terms(swarm)) < 4000


@pytest.mark.parametrize("harmless", [nn.Dropout, lambda: OwnConvolution(4, 4, 1)])
@pytest.mark.parametrize("last", [nn.Conv2d(4, 4, 3, 2), nn.Conv2d(4, 4, 3)], ids=["other", "same"])
def test_harmless_differences_hide_no_later_one(harmless, last):
    def terms(make, last):
        return terms_of(between(*(each for _ in range(40) for each in (nn.ReLU(), make())), last))

    ours = terms(harmless, last)
    theirs = terms(
        nn.Identity if harmless is nn.Dropout else lambda: nn.Conv2d(4, 4, 1), nn.Conv2d(4, 4, 3)
    )
    for text in (refusal(ours, theirs), refusal(theirs, ours)):
        assert "layer '81' is Conv2d(" in text if last.stride == (2, 2) else not text


@pytest.mark.filterwarnings("ignore")  # torch's own, of quantisation
def test_layers_for_quantisation_aware_training_are_compared():
    qconfig = torch.ao.quantization.default_qat_qconfig

    def terms(stride):
        return terms_of(between(torch.ao.nn.qat.Conv2d(4, 4, 3, stride, qconfig=qconfig)))

    assert "stride=2" in refusal(terms(2), terms(1))


class WithState(nn.Linear):
    def __init__(self, state):
        super().__init__(2, 2)
        self.state = state

    def get_extra_state(self):
        return self.state

    def set_extra_state(self, state):
        self.state = state


@dataclasses.dataclass
class Order:
    indices: object


@pytest.mark.parametrize(
    "make",
    [
        lambda n: {"order": [0, n], "unknown": object()},
        lambda n: torch.tensor([0, n]),
        lambda n: Order({"a", "b", str(n)}),
    ],
)
def test_extra_state_is_compared_unless_it_is_excluded(make):
    swarm = terms_of(WithState(make(1)))
    assert not refusal(terms_of(WithState(make(1))), swarm)
    assert "state '_extra_state' is" in refusal(terms_of(WithState(make(2))), swarm)
    assert not refusal(terms_of(WithState(make(2)), chunk__exclude=["_extra_state"]), swarm)


@pytest.mark.parametrize(
    ("make", "advice"),
    [
        (lambda n: between(nn.Conv1d(4, 4, 1, n)), "stride=2.*build the same network"),
        (WithState, "get_extra_state.*give it the same value"),
    ],
    ids=["layer", "extra state"],
)
async def test_only_the_other_variant_is_refused(make, advice, tmp_path):
    sites = Sites(tmp_path, 2)

    async def program(site):
        if site.number == 0:
            config = merged(sites.settings, {"network": {"bootstrap": list(site.peer.addrs)}})
            with pytest.raises(GenesisMismatchError, match=advice):
                await AsyncPeer(config, make(2)).__aenter__()
        await take_part(site)

    first, second = await sites.run(make(1), program=program)
    assert torch.equal(next(first.model.parameters()), next(second.model.parameters()))


async def take_part(site):
    async for round in site.peer.rounds():
        await nudge(site, round)
        site.reports[round] = await site.peer.exchange(1)


async def test_a_stored_run_continues_with_the_state_that_training_has_changed(tmp_path):
    sites = Sites(tmp_path, 2)
    await sites.run(WithState("start"), program=take_part)
    sites.settings["federate"]["total_round_num"] = 3
    first, _ = await sites.run(WithState, program=take_part)
    assert len(first.reports[3].counted) == 2


def with_loss(number, stride=1):
    model = between(nn.Conv1d(4, 4, 1, stride))
    model.loss = nn.CrossEntropyLoss(torch.tensor([1.0, 2.0 + number]))
    model.other = nn.BCEWithLogitsLoss(pos_weight=torch.tensor([5.0 + number]))
    return model


async def test_each_site_keeps_its_class_weights_and_exports_them(tmp_path):
    sites = Sites(tmp_path, 2)
    first, second = await sites.run(with_loss)
    assert [site.model.loss.weight.tolist() for site in (first, second)] == [[1, 2], [1, 3]]
    assert [site.model.other.pos_weight.item() for site in (first, second)] == [5, 6]
    assert torch.equal(first.model[0].weight, second.model[0].weight)
    assert not sites.warnings

    file = tmp_path / "exported.safetensors"
    assert await trio.to_thread.run_sync(main, ["export", str(sites.state_dir(1)), str(file)]) == 0
    assert are_equal(second.final, load_file(file))


def test_class_weights_travel_if_they_are_named():
    def names(*include):
        config = PeerConfig().with_values(chunk__include=["*", *include])
        local = LocalModel(config, with_loss(0), evaluate=None, optimizer=None, calibration=None)
        return {tensor.name for tensor in local.spec.tensors}

    assert names("loss.weight") - names() == {"loss.weight"}


@pytest.mark.thorough
async def test_a_run_that_began_without_these_rules_continues(tmp_path, monkeypatch):
    sites = Sites(tmp_path, 2)
    with monkeypatch.context() as earlier:
        earlier.setattr(UnsharedPart, "structure", lambda *_, **__: ())
        earlier.setattr("p2pfl_torrent.peer.model.unshared_part.loss_buffers", lambda _: set())
        await sites.run(lambda number: with_loss(0, 1 + number))
    sites.settings["federate"]["total_round_num"] = 3
    first, second = await sites.run(lambda number: with_loss(0, 1 + number))
    assert len(first.reports[3].counted) == 2
    assert are_equal(first.final, second.final)


async def test_sites_that_have_adopted_each_others_layers_find_one_swarm(tmp_path, monkeypatch):
    sites = Sites(tmp_path, 2)
    find = swarm_search.find_swarm_and_respond
    asked = []

    async def meeting_swapped_terms(host, addresses, terms, *arguments, **options):
        asked.append(terms)
        if len(asked) == 2:  # the first site has meanwhile adopted the second's terms
            raise GenesisMismatchError("other terms", asked[0])
        return await find(host, addresses, terms, *arguments, **options)

    monkeypatch.setattr(swarm_search, "find_swarm_and_respond", meeting_swapped_terms)
    first, _ = await sites.run(lambda number: between([nn.Identity(), nn.Dropout()][number]))
    assert len(asked) == 4
    assert len(first.reports[2].counted) == 2


CLASSES = [{"cat": 0, "dog": 1}, {"dog": 0, "cat": 1}]


def fit(schedule, model, classes):
    schedule.begin(Training(model, lambda: None, epoch=1, total=2, classes=classes))
    while not schedule.step(lambda: None):
        pass
    schedule.end()
    return len(schedule.reports[-1].counted)


@pytest.mark.thorough
def test_a_callback_with_other_classes_is_refused_until_it_has_the_swarms():
    def program(number, options):
        if number:
            with pytest.raises(GenesisMismatchError, match=r"class_to_idx is \{cat: 1, dog: 0\}"):
                fit(TrainerSchedule(None, None, 1, options), between(), CLASSES[1])
        return fit(TrainerSchedule(None, None, 1, options), between(), CLASSES[0])

    assert at_two_sites(program) == [2, 2]


@pytest.mark.thorough
async def test_with_a_given_peer_only_the_site_with_other_classes_stops(tmp_path):
    async def program(site):
        classes = site.peer._runner.member.classes
        classes.begin(str(CLASSES[site.number]), len(CLASSES[site.number]))
        await until(classes._announced)
        if site.number:
            with pytest.raises(ConfigError, match=r"another class_to_idx.*one list of classes"):
                await site.peer.exchange(1)
            classes.begin(str(CLASSES[0]), len(CLASSES[0]))
        await take_part(site)

    first, _ = await Sites(tmp_path, 2).run(between(), program=program)
    assert len(first.reports[2].counted) == 2

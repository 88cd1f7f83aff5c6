"""Warnings reach the user's program once, and only if something is wrong."""

import warnings
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from p2pfl_torrent import ConfigError, P2PFLWarning, Peer, PeerConfig
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.peer.outputs.user_warnings import UserWarnings
from p2pfl_torrent.wording import short_id
from tests.peer.sites import NOISE, OVERLAP, REDUCE, SECURE, STOP, Sites, merged, nudge

SAME = {"federate": {"start_weights": "same"}}
ALONE = PeerConfig.from_mapping({"bittorrent": {"enable": False}})


@pytest.mark.thorough
@pytest.mark.parametrize(
    "settings",
    [{}, OVERLAP, REDUCE, {"federate": {"mode": "neighbour"}}, merged(SECURE, NOISE, SAME)],
    ids=["swarm", "overlap", "reduce", "neighbour", "private"],
)
async def test_a_calm_run_has_no_warning(tmp_path, settings):
    sites = Sites(tmp_path, 4, settings)

    await sites.run(nn.Linear(64, 100))

    assert sites.warnings == []


@pytest.mark.thorough
async def test_a_site_without_data_is_no_reason_for_a_warning(tmp_path):
    sites = Sites(tmp_path, 3)

    await sites.run(nn.Linear(4, 2), samples=lambda number, round: number)

    assert sites.warnings == []


@pytest.mark.thorough
async def test_each_site_is_warned_once_of_a_member_that_is_gone(tmp_path):
    async def train(site, round):
        return STOP if (site.number, round) == (2, 2) else await nudge(site, round)

    sites = Sites(tmp_path, 3, {"federate": {"total_round_num": 4}})

    await sites.run(nn.Linear(4, 2), train)

    assert len(sites.warned(f"lacks members that were not running: {short_id(sites.ids[2])}")) == 2


def test_an_optimizer_of_flattened_copies_is_named():
    model = nn.Linear(4, 2).bfloat16()
    copies = [nn.utils.parameters_to_vector(model.parameters()).detach().float().requires_grad_()]

    with pytest.warns(UserWarning, match="parameters are not the model's") as caught:
        Peer(ALONE, model, optimizer=torch.optim.SGD(copies))

    assert caught[0].filename == __file__


def test_an_optimizer_may_train_more_or_less_than_is_exchanged():
    model = nn.Sequential(nn.Linear(4, 2), nn.Linear(2, 2))

    assert Peer(ALONE, model[0], optimizer=torch.optim.SGD(model.parameters())).model is model[0]
    assert Peer(ALONE, model, optimizer=torch.optim.SGD(model[0].parameters())).model is model


@pytest.mark.parametrize("has_copies", [True, False])
async def test_inexact_copies_of_the_weights_in_an_optimizers_state_are_named(tmp_path, has_copies):
    optimizers = {}

    def options(site):
        optimizers[site.number] = torch.optim.Adam(site.model.parameters())
        return {"optimizer": optimizers[site.number]}

    async def train(site, round):
        site.model(torch.ones(4)).sum().backward()
        optimizers[site.number].step()
        for parameter in site.model.parameters() if has_copies else ():
            optimizers[site.number].state[parameter]["master"] = parameter.detach().double() * 1.001

    sites = Sites(tmp_path, 2)

    await sites.run(nn.Linear(4, 2), train, options=options)

    assert len(sites.warned("has a copy of the weights, 'master'")) == 2 * has_copies


NETWORKED = PeerConfig().with_values(federate__client_num=2)


@pytest.mark.parametrize("is_passed", [True, False])
def test_an_optimizer_that_keeps_weights_is_named_before_the_first_round(is_passed):
    class SGDScheduleFree(torch.optim.SGD):
        """Known by its name. While such a class exists, each peer searches the heap."""

    model = nn.Linear(4, 2)
    optimizer = SGDScheduleFree(model.parameters())

    with pytest.warns(P2PFLWarning, match="SGDScheduleFree keeps .* federate.on_merge: reset"):
        Peer(NETWORKED, model, optimizer=optimizer if is_passed else None)

    Peer(NETWORKED.with_values(federate__on_merge="reset"), model, optimizer=optimizer)
    Peer(NETWORKED, nn.Linear(4, 2))  # that optimizer is another model's


def test_such_an_optimizer_is_known_by_its_options_and_named_inside_a_wrapper():
    model = nn.Linear(4, 2)
    inner = torch.optim.SGD(model.parameters())
    inner.defaults["weight_lr_power"] = 2.0
    wrapper = SimpleNamespace(optimizer=inner, defaults=inner.defaults)

    with pytest.warns(P2PFLWarning, match="SGD keeps weights"):
        Peer(NETWORKED, model, optimizer=wrapper)


def test_reset_is_not_advised_for_state_that_a_constructor_has_made():
    model = nn.Linear(4, 2)
    optimizer = torch.optim.SGD(model.parameters())
    optimizer.defaults["lookahead_k"] = 5
    optimizer.state[model.weight]["slow"] = model.weight.detach().clone()

    with pytest.warns(P2PFLWarning, match="poor models. Create it anew after each exchange"):
        Peer(NETWORKED, model, optimizer=optimizer)


def test_reset_is_refused_if_no_step_would_restore_the_state():
    class Lookahead(SimpleNamespace):
        """Known by its name and its state."""

    resetting = NETWORKED.with_values(federate__on_merge="reset")
    model = nn.Linear(4, 2)
    inner = torch.optim.SGD(model.parameters())

    def with_state(key):
        return Lookahead(optimizer=inner, state={model.weight: {key: torch.zeros(2, 4)}})

    with pytest.raises(ConfigError, match="Lookahead cannot step without"):
        Peer(resetting, model, optimizer=with_state("slow_params"))
    Peer(resetting, model, optimizer=with_state("lookahead_slow_buff"))  # timm's steps create it


def test_adalora_is_named():
    model = nn.Linear(4, 2)
    model.peft_config = {"default": SimpleNamespace(peft_type="ADALORA")}
    with pytest.warns(P2PFLWarning, match="AdaLoRA prunes"):
        Peer(NETWORKED, model)


def test_a_warning_from_another_thread_names_the_line_of_the_users_last_call():
    collected = UserWarnings()
    collected.issue()
    with pytest.warns(P2PFLWarning) as caught, ThreadPoolExecutor() as pool:
        pool.submit(collected.add, WarningIssued("a", "b"), is_urgent=True).result()
    assert [each.filename for each in caught] == [__file__]


@pytest.mark.parametrize(
    ("action", "count"), [("default", 3), ("once", 1), ("module", 1), ("ignore", 0)]
)
def test_each_peer_gives_its_warning_unless_a_filter_hides_it(action, count):
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings(action, category=P2PFLWarning, module=__name__)
        for of_peer in [UserWarnings() for _ in range(3)]:
            for _ in range(2):
                of_peer.add(WarningIssued("topic", "message"))
                of_peer.issue()
    assert len(caught) == count


def test_an_observer_that_has_seen_no_data_asks_for_a_forward_pass():
    model = nn.Sequential(nn.Linear(2, 2), torch.ao.quantization.PerChannelMinMaxObserver())
    with pytest.warns(P2PFLWarning, match="1.min_val .* forward pass"):
        Peer(ALONE, model)
    model(torch.ones(3, 2))
    Peer(ALONE, model)

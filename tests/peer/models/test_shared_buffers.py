"""A buffer that several modules hold is tied on a CPU only. Earlier versions have sent it once."""

import pytest
import torch
from torch import nn

from p2pfl_torrent import Peer, PeerConfig
from p2pfl_torrent.learning.state import describe, describe_by_storage
from p2pfl_torrent.peer.model import local_model
from tests.peer.sites import Sites, are_equal, nudge, stopping_in


def classifier(number=0, *, is_tied=True):
    weights = torch.tensor([1.0, 3.0])
    holders = nn.Module(), nn.Module()
    holders[0].register_buffer("weight", weights)
    holders[1].register_buffer("weight", weights if is_tied else weights + 0)
    return nn.ModuleList([nn.Linear(8, 2), *holders])


def describe_as_earlier(model, **options):
    return describe_by_storage(model, describe(model, **options))


def test_only_a_module_that_is_used_twice_keeps_its_buffers_tied():
    assert describe(classifier()) == describe(classifier(is_tied=False))
    norm = nn.BatchNorm1d(2)
    assert ("1.running_var", "0.running_var") in describe(nn.Sequential(norm, norm)).aliases


def test_an_excluded_buffer_is_not_sent_under_its_other_name():
    spec = describe(classifier(), exclude=["2.weight"])
    assert [tensor.name for tensor in spec.tensors] == ["0.weight", "0.bias"]


@pytest.mark.parametrize("is_tied", [True, False], ids=["on the CPU", "moved to a GPU"])
async def test_a_stored_run_continues_and_can_be_joined(is_tied, tmp_path, monkeypatch):
    run = Sites(tmp_path, 3, {"federate": {"client_num": 2, "total_round_num": 3}})
    with monkeypatch.context() as patch:
        patch.setattr(local_model, "describe", describe_as_earlier)
        await run.run(classifier, stopping_in(2), only=[0, 1])

    def make(number):
        model = classifier(is_tied=is_tied or number > 0)
        model[2].weight.zero_()
        return model

    sites = await run.run(make, nudge)

    assert min(sites[0].reports) == 2
    assert sites[0].final["2.weight"].tolist() == [1, 3]
    assert all(are_equal(site.final, sites[0].final) for site in sites)


def test_the_next_run_takes_the_buffer_under_both_names(tmp_path, monkeypatch):
    def run(model, name, **keys):
        alone = {"federate__client_num": 1, "federate__total_round_num": 1}
        keys |= {"bittorrent__enable": False, "storage__state_dir": str(tmp_path / name)}
        with Peer(PeerConfig().with_values(**alone, **keys), model) as peer:
            peer.exchange(1)

    with monkeypatch.context() as patch:
        patch.setattr(local_model, "describe", describe_as_earlier)
        run(classifier(), "first")
    model = classifier()
    model[1].weight.zero_()
    run(model, "second", storage__previous_dir=str(tmp_path / "first"))
    assert model[1].weight.tolist() == [1, 3]

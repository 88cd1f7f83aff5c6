"""An application reads the last round's weights, from a peer or from its state directory."""

import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

from p2pfl_torrent import ConfigError, P2PFLError, Peer, WaitingForMembers, read_common_weights
from p2pfl_torrent.store import record_files
from tests.peer.sites import OVERLAP, REDUCE, Sites, are_equal, nudge, weights
from tests.peer.test_stop import SECONDS, application, stop, train, wait_for  # noqa: F401

THREE_ROUNDS = {"federate": {"total_round_num": 3}}


class Mixed(nn.Module):
    """Has tied, frozen, private, complex and 16-bit tensors, and buffers."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(6, 4)
        self.output = nn.Linear(4, 6, bias=False)
        self.output.weight = self.embedding.weight
        self.frozen = nn.Linear(4, 4).requires_grad_(False)
        self.private = nn.Linear(4, 2)
        self.short = nn.Linear(4, 4, dtype=torch.bfloat16)
        self.norm = nn.BatchNorm1d(4)
        self.phases = nn.Parameter(torch.randn(3, dtype=torch.complex64))


def alone(model, state_dir="", rounds=1, **keys):
    config = {"peers": 1, "rounds": rounds, "bittorrent.enable": False, "state_dir": str(state_dir)}
    return Peer(config | keys, model)


def fill(model, value):
    for parameter in model.parameters():
        parameter.data.fill_(value)


@pytest.mark.parametrize(
    "settings",
    [{}, REDUCE, OVERLAP, {"federate": {"aggregator": "fedadam", "shared_metrics": ["loss"]}}],
    ids=["swarm", "reduce", "overlap", "state of the swarm"],
)
async def test_sites_read_the_same_weights_while_their_models_differ(tmp_path, settings):
    seen = {}

    async def train_and_read(site, round):
        await nudge(site, round)
        for common in site.peer.common_weights(), read_common_weights(sites.state_dir(site.number)):
            assert common.is_common
            assert not are_equal(common.state_dict(), weights(site.model))
            first = seen.setdefault(common.round, common)
            assert first.model_hash == common.model_hash
            assert are_equal(first.state_dict(), common.state_dict())

    sites = Sites(tmp_path, 2, THREE_ROUNDS, settings)
    for site in await sites.run(nn.Linear(4, 2), train_and_read):
        last = site.peer.common_weights()
        assert (last.round, last.model_hash) == (3, site.reports[3].model_hash)
        assert last.state_dict().keys() == site.final.keys()
        assert are_equal(last.state_dict(), site.final)
        if settings is not OVERLAP:  # the files of these rounds may be deleted by now
            for round in 0, 1, 2:
                assert are_equal(seen[round].state_dict(), site.starts[round + 1])


async def test_weights_are_not_called_common_in_a_mode_without_a_common_model(tmp_path):
    sites = Sites(tmp_path, 2, {"federate": {"mode": "neighbour"}})
    for site in await sites.run(nn.Linear(4, 2)):
        assert not site.peer.common_weights().is_common
        assert not read_common_weights(sites.state_dir(site.number)).is_common


@pytest.mark.parametrize("wrap", [lambda model: model, nn.DataParallel])
def test_a_model_loads_the_weights_strictly_and_keeps_what_is_not_exchanged(tmp_path, wrap):
    model = Mixed()
    with alone(nn.DataParallel(model), tmp_path, **{"chunk.exclude": "private.*"}) as peer:
        model.short.weight.data += 1
        peer.exchange(1)
    unshared = {"frozen.weight", "frozen.bias", "private.weight", "private.bias"}
    for common in peer.common_weights(), read_common_weights(tmp_path):
        assert (common.round, common.is_common, set(common.unshared)) == (1, False, unshared)
        plain = common.state_dict()
        assert plain.keys() == model.state_dict().keys() - unshared
        assert all(plain[name].dtype == model.state_dict()[name].dtype for name in plain)
        assert plain["output.weight"] is plain["embedding.weight"]
        served = Mixed()
        expected = weights(model) | {name: weights(served)[name] for name in unshared}
        wrapped = wrap(served)
        wrapped.load_state_dict(common.state_dict(wrapped))
        assert are_equal(expected, weights(served))


def test_a_model_with_other_layers_is_refused_instead_of_keeping_its_own_weights():
    with alone(nn.Linear(4, 2)) as peer, pytest.raises(ConfigError, match="which this model lacks"):
        peer.common_weights().state_dict(nn.Sequential(nn.Linear(4, 2)))


def test_each_state_dict_is_a_copy_that_outlives_a_temporary_state_directory():
    peer = alone(model := nn.Linear(4, 2))
    assert peer.common_weights() is None
    with peer:
        fill(model, 3)
        peer.exchange(1)
    peer.common_weights().state_dict()["bias"].zero_()
    assert are_equal(peer.common_weights().state_dict(), weights(model))


def test_readers_get_whole_rounds_while_the_peer_replaces_its_files(tmp_path):
    model = nn.Linear(64, 64)
    fill(model, 0)
    peer = alone(model, tmp_path, rounds=40)
    has_ended = threading.Event()

    def read_rounds(read):
        last = 0
        is_last = False
        while not is_last:
            is_last = has_ended.is_set()
            if (common := read()) is not None:
                assert common.round >= last
                last = common.round
                assert all(each.eq(last).all() for each in common.state_dict().values())
        return last

    with ThreadPoolExecutor(2) as pool:
        sources = (peer.common_weights, lambda: read_common_weights(tmp_path))
        readers = [pool.submit(read_rounds, source) for source in sources]
        try:
            with peer:
                for round in peer.rounds():
                    fill(model, round)
                    peer.exchange(1)
        finally:
            has_ended.set()
        assert [reader.result(SECONDS) for reader in readers] == [40, 40]


@pytest.mark.thorough
def test_a_restarted_site_has_its_weights_while_it_waits_for_the_others(application):  # noqa: F811
    first = application.peer("a")
    running = application.start(train, first, lambda round: round == 2 and first.stop())
    other = application.peer("b", application.addresses.get())
    with other:
        report = other.exchange(1)
        expected = weights(other.model)
        assert running.exception(SECONDS)
        other.stop()

    peer = application.peer("a")
    before = peer.common_weights()
    events = peer.events()
    joining = application.start(train, peer)
    wait_for(events, WaitingForMembers)
    for common in before, peer.common_weights():
        assert (common.round, common.model_hash) == (1, report.model_hash)
        assert are_equal(common.state_dict(), expected)
    stop(peer, joining)


@pytest.fixture
def state_dir(tmp_path):
    """After three rounds, whose weights all equal their number."""
    with alone(model := nn.Linear(4, 2), tmp_path, rounds=3) as peer:
        for round in peer.rounds():
            fill(model, round)
            peer.exchange(1)
    return tmp_path


def test_a_directory_without_a_round_has_no_weights(tmp_path):
    assert read_common_weights(tmp_path) is None
    assert read_common_weights(str(tmp_path / "new")) is None
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("read_at_a_time", [7, 300, 1 << 16])
def test_the_file_of_an_unfinished_round_is_not_used(state_dir, monkeypatch, read_at_a_time):
    monkeypatch.setattr(record_files, "READ_AT_A_TIME", read_at_a_time)
    files = state_dir / "checkpoints"
    shutil.copy(files / "round-2.safetensors", files / "round-4.safetensors")
    assert read_common_weights(state_dir).round == 3


def test_the_newest_file_is_used_if_a_power_cut_has_lost_the_record(state_dir):
    before = read_common_weights(state_dir)
    (state_dir / "record.log").unlink()
    common = read_common_weights(state_dir)
    assert (common.round, common.model_hash) == (3, before.model_hash)


def test_damaged_weights_are_never_returned(state_dir):
    common = read_common_weights(state_dir)
    with (state_dir / "checkpoints" / "round-3.safetensors").open("r+b") as file:
        file.seek(-1, 2)
        file.write(b"\x01")
    for read in common.state_dict, lambda: read_common_weights(state_dir):
        with pytest.raises(P2PFLError, match="holds other weights than were saved"):
            read()

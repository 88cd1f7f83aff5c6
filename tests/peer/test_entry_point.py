"""`join`, and the ways to give a peer its configuration."""

import re
import sys
from collections import UserDict, UserList
from pathlib import Path

import pytest
from torch import nn

from p2pfl_torrent import (
    AsyncPeer,
    ConfigError,
    DistributedPeer,
    JoinError,
    P2PFLError,
    P2PFLWarning,
    Peer,
    PeerConfig,
    PeerStoppedError,
    RoundFinished,
    join,
)
from p2pfl_torrent.cli import main
from p2pfl_torrent.config.swarm_secret import without_secret
from p2pfl_torrent.integrations.callback_arguments import CallbackArguments

ADDRESS = "/ip4/127.0.0.1/tcp/44973/p2p/12D3KooWGQmdpzHXCqLno4mMxWXKNFQHASBeF99gTm2JR8Vu5Bdc"
ALONE = {"bittorrent.enable": False, "federate.total_round_num": 1}


@pytest.fixture(autouse=True)
def program(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "excepthook", sys.__excepthook__)


def test_join_uses_auto_and_shows_its_address_and_rounds(capsys):
    with join(nn.Linear(2, 2), config=ALONE) as peer:
        for _ in peer.rounds():
            peer.exchange(1)
    assert type(peer) is Peer
    shown = capsys.readouterr()
    assert shown.out.splitlines() == list(map(without_secret, peer.addrs))
    assert peer.config.federate.mode == "reduce"
    assert "auto" not in shown.err
    assert "round 1" in shown.err


def test_a_site_prints_the_line_of_each_report(capsys):
    with join(nn.Linear(2, 2), config=ALONE, rounds=2) as peer:
        events = peer.events()
        lines = [str(peer.exchange(0, {"loss": 0.5})) for _ in peer.rounds()]
    assert lines[0] == "round 1/2  loss 0.500  alone"
    first, last = capsys.readouterr().err.splitlines()[-2:]
    assert re.fullmatch(rf"{lines[0]}  \d+ s left", first)
    assert last == lines[1]
    assert [str(each.report) for each in events if isinstance(each, RoundFinished)] == lines


def test_later_keys_and_arguments_replace_earlier_ones():
    Path("a.yaml").write_text("federate: {mode: swarm, client_num: 5, quorum: 1}\nswarm.name: a")
    sources = ["a.yaml", {"swarm.name": "b"}]
    config = join(nn.Linear(2, 2), [], peers=3, config=sources, federate__overlap=True).config
    federate = config.federate
    assert (federate.mode, federate.client_num, federate.quorum) == ("swarm", 3, 1)
    assert (config.swarm.name, federate.overlap) == ("b", True)


@pytest.mark.parametrize(
    ("arguments", "options", "sentence"),
    [
        (("/ip4/127.0.0.1", nn.Linear(2, 2)), {}, "give join a torch.nn.Module first"),
        ((nn.Linear(2, 2), ["swarm.yaml"]), {}, "pass a file or keys as config="),
        ((nn.Linear(2, 2), "localhost:4001"), {}, "as that peer printed it"),
        ((nn.Linear(2, 2),), {"num_rounds": 3}, "did you mean rounds="),
        ((nn.Linear(2, 2),), {"port": 3}, "did you mean listen="),
        ((nn.Linear(2, 2),), {"evalute": 3}, "did you mean evaluate="),
        ((nn.Linear(2, 2),), {"run_dir": "a"}, "did you mean storage__run_dir="),
        ((nn.Linear(2, 2),), {"timeout": 3}, "did you mean deadline="),
        ((nn.Linear(2, 2),), {"chunk": {}}, "did you mean chunk__KEY="),
        ((nn.Linear(2, 2),), {"options": {}}, "help(p2pfl_torrent.join) lists its arguments"),
        ((nn.Linear(2, 2),), {"config": 3}, "give a PeerConfig, the path of a YAML file"),
        ((nn.Linear(2, 2),), {"peers": 1}, "To train alone, pass bittorrent__enable=False"),
        ((nn.Linear(2, 2),), {"evaluate": {"loss": 1}}, "pass the function itself"),
        ((nn.Linear(2, 2),), {"evaluate": lambda: 1}, "with the model as its only argument"),
        ((nn.Linear(2, 2),), {"evaluate": lambda a, b: {}}, "with the model as its only argument"),
        ((nn.Linear(2, 2), f"{ADDRESS}!"), {}, f"'{ADDRESS}!' is not of the form"),
    ],
)
def test_a_mistake_ends_the_program_with_one_line(arguments, options, sentence, capsys):
    with pytest.raises(ConfigError) as error:
        join(*arguments, **options)
    sys.excepthook(error.type, error.value, error.tb)
    [line] = capsys.readouterr().err.splitlines()
    assert sentence in line


def test_the_annotations_of_evaluate_may_name_what_only_type_checkers_import():
    def evaluate(model: OnlyForTypeCheckers):  # noqa: F821
        return {}

    Peer(ALONE, nn.Linear(2, 2), evaluate=evaluate)


def test_other_errors_keep_their_traceback(capsys):
    join(nn.Linear(2, 2))
    with pytest.raises(ZeroDivisionError) as error:
        _ = 1 / 0
    sys.excepthook(error.type, error.value, error.tb)
    assert "Traceback" in capsys.readouterr().err


@pytest.mark.parametrize("kind", [Peer, DistributedPeer, AsyncPeer])
@pytest.mark.parametrize("config", ["a.yaml", Path("a.yaml"), {"federate.client_num": 3}])
def test_a_peer_takes_a_path_or_a_dictionary_and_needs_a_with_block(kind, config):
    Path("a.yaml").write_text("federate.client_num: 3")
    peer = kind(config, nn.Linear(2, 2))
    with pytest.raises(PeerStoppedError, match="use it in a with block"):
        peer.statistics() if kind is AsyncPeer else next(peer.rounds())
    if kind is not AsyncPeer:
        assert peer.config.federate.client_num == 3
        with pytest.raises(PeerStoppedError, match="use it in a with block"):
            peer.exchange(1)


def test_a_loop_without_exchange_is_warned():
    with Peer(ALONE, nn.Linear(2, 2)) as peer:
        rounds = peer.rounds()
        next(rounds)
        with pytest.warns(P2PFLWarning, match="Round 1 is repeated"):
            next(rounds)
    with pytest.raises(PeerStoppedError, match="make a new one"), peer:
        pass


def test_every_score_of_evaluate_is_reported():
    with Peer(ALONE, nn.Linear(2, 2), evaluate=lambda _: {"auc": 0.75, "loss": 2}) as peer:
        report = peer.exchange(1)
    assert (report.scores_before, report.loss_before) == ({"auc": 0.75, "loss": 2}, 2)


def test_join_waits_as_long_as_the_files_of_init_do():
    assert main(["init", "--yes"]) == 0
    written = PeerConfig.load("swarm.yaml").federate.join_timeout
    assert join(nn.Linear(2, 2)).config.federate.join_timeout == written == 24 * 3600
    assert join(nn.Linear(2, 2), config=PeerConfig()).config.federate.join_timeout == written


def test_a_peer_that_nobody_finds_says_that_the_others_need_its_address(capsys):
    with pytest.raises(JoinError, match="Give the others this peer's address"):
        join(nn.Linear(2, 2), federate__join_timeout=0.1).__enter__()
    [waiting] = [line for line in capsys.readouterr().err.splitlines() if "waits" in line]
    assert "this peer's address" in waiting
    assert "set listen= to" in waiting


def test_a_lone_peer_is_told_why_its_round_is_repeated():
    with Peer({"federate.client_num": 1, "bittorrent.linger": 0}, nn.Linear(2, 2)) as peer:
        with pytest.warns(P2PFLWarning, match="To train alone, set bittorrent.enable: false"):
            peer.exchange(1)


@pytest.mark.parametrize(("step", "samples", "notes"), [(0, 1, 1), (1, 1, 0), (0, 0, 0)])
def test_a_model_that_was_not_trained_is_pointed_out_once(
    step, samples, notes, capsys, monkeypatch
):
    monkeypatch.setattr("p2pfl_torrent.peer.progress_output.repeat_at_exit", lambda lines: None)
    model = nn.Linear(2, 2)
    with join(model, config=ALONE, rounds=2) as peer:
        for _ in peer.rounds():
            model.bias.data += step
            peer.exchange(samples)
    assert capsys.readouterr().err.count("has not changed since") == notes


@pytest.mark.parametrize("steps", [(0, 0, 0), (0, 0, 1), (1, 0, 0)])
def test_the_last_line_says_that_a_site_has_never_trained(steps, monkeypatch):
    last_lines = []
    monkeypatch.setattr("p2pfl_torrent.peer.progress_output.repeat_at_exit", last_lines.append)
    model = nn.Linear(2, 2)
    with join(model, config=ALONE, rounds=3) as peer:
        for round in peer.rounds():
            model.bias.data += steps[round - 1]
            peer.exchange(1)
    assert " ".join(last_lines[0]).count("learned nothing") == (not any(steps))


def test_a_key_of_another_user_gets_advice(monkeypatch):
    def stat(path, real=Path.stat, **options):
        if path.name == "identity.key":
            raise PermissionError(13, "Permission denied")
        return real(path, **options)

    monkeypatch.setattr(Path, "stat", stat)  # modes would not stop root
    with pytest.raises(P2PFLError, match="chown"):
        join(nn.Linear(2, 2), config=ALONE, storage__state_dir="state").__enter__()


def test_any_sequence_or_mapping_stands_for_a_list_or_a_dictionary():
    model = nn.Linear(2, 2)
    sources = UserList([UserDict(chunk=UserDict(exclude=UserList(["bias"])))])
    addresses = UserList([ADDRESS])
    for config in (
        join(model, addresses, config=sources).config,
        CallbackArguments(object, sources, {"address": addresses}).config,
        CallbackArguments(object, addresses, {"config": sources}).config,
    ):
        assert config.chunk.exclude == ["bias"]
        assert config.network.bootstrap == [ADDRESS]
    with pytest.raises(ConfigError, match="pass a file or keys as config="):
        join(model, sources)

"""The next run begins with the latest model, and its record includes the runs before it."""

from pathlib import Path

import pytest
import trio
from safetensors.torch import load_file
from torch import nn

from p2pfl_torrent import (
    AsyncPeer,
    ConfigError,
    JoinError,
    P2PFLError,
    P2PFLWarning,
    WaitingForMembers,
)
from p2pfl_torrent.cli import main
from p2pfl_torrent.core.model.chunking import checkpoint_layout, write_tensors
from p2pfl_torrent.core.model.server_optimizers import first_state
from p2pfl_torrent.core.model.tensors import model_hash
from p2pfl_torrent.peer.export.model_export import export_model
from p2pfl_torrent.peer.export.model_record import verify_files
from p2pfl_torrent.peer.joining import record_download
from p2pfl_torrent.store.checkpoints import CheckpointWriter
from p2pfl_torrent.store.previous_run import previous_models, saved_before
from tests.peer.consortium import config_of, init, on_free_ports, running, site
from tests.peer.swarms import all_done, at_once, until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


async def finished(names, keys=None, run=""):
    members = [site(name, keys, run) for name in names]
    async with running(*members):
        await all_done(members)
    return members


async def first_run(names, *, behind):
    """Run two rounds, of which some sites lack the last; return the hash of a start from that."""
    init(*names, options="--rounds 2")
    members = await finished(names)
    state = members[0].swarm_member.plan.state
    weights = {name: tensor.numpy() for name, tensor in members[0].model.state_dict().items()}
    for name in behind:
        await trio.Path(f"state-{name}/checkpoints/round-2.safetensors").unlink()
    assert main(["next", "swarm.yaml", "--rounds", "1"]) == 0
    return model_hash(state, first_state(state, weights)).hex()


def verified_at(state_dir):
    model = Path(f"{state_dir}.safetensors")
    return verify_files(model, export_model(Path(state_dir), model).record)


async def test_the_next_run_goes_back_to_a_saved_model_or_warns_that_it_does_not():
    init("a", "b", options="--rounds 2")
    good = (await finished("ab"))[0].reports[0].model_hash
    for name in "ab":
        _, spec, arrays = list(previous_models(Path(f"state-{name}")))[1]
        with saved_before(Path(f"state-{name}"), 2).open("wb") as file:
            write_tensors(spec, arrays, CheckpointWriter(checkpoint_layout(spec), file).write_slice)
        await trio.Path(f"state-{name}/checkpoints/round-1.safetensors").unlink()
    assert main(["next", "swarm.yaml", "--rounds=1", "--before-round=2"]) == 0
    with pytest.warns(P2PFLWarning, match="next --before-round 2"):
        site("a", {"storage.before_round": 0}, "-2")
    with pytest.raises(P2PFLError, match=r"no model from before round 7.*next --fresh"):
        site("a", {"storage.before_round": 7}, "-2")
    await finished("ab", run="-2")
    verified = verified_at("state-a-2")
    assert verified.earlier_runs[0].round == 1
    assert verified.genesis.previous.model_hash == good
    assert main(["next", "swarm-2.yaml"]) == 0
    assert not config_of("a", run="-3").storage.before_round


async def test_sites_with_an_older_model_move_to_the_latest():
    latest = await first_run("abc", behind="ab")
    early = [site(name, run="-2") for name in "ab"]
    async with running(*early):
        await until(lambda: all(each.events_of(WaitingForMembers) for each in early))
        await finished("c", run="-2")
        await all_done(early)
    for name in "abc":
        verified = verified_at(f"state-{name}-2")
        assert (verified.genesis.initial_hash, verified.earlier_runs[0].round) == (latest, 2)


async def test_a_site_that_must_check_the_start_weights_is_stopped_if_it_lacks_the_latest():
    latest = await first_run("ab", behind="a")
    same = {"federate.start_weights": "same"}
    early = site("a", same, "-2")

    async def follow_the_advice():
        with pytest.raises(JoinError, match=r"set swarm\.newcomer: true"):
            await early.take_part(at_once)
        await finished("a", {**same, "swarm.newcomer": True}, "-2")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(follow_the_advice)
        await until(lambda: bool(early.events_of(WaitingForMembers)))
        await finished("b", same, "-2")
    assert verified_at("state-a-2").genesis.initial_hash == latest


async def test_a_site_whose_later_model_comes_too_late_joins_with_a_warning():
    await first_run("abc", behind="ab")
    keys = {"federate.client_num": 2}
    training = []

    async def train_for_ever(member, round):
        training.append(member)
        await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        for name in "ab":
            nursery.start_soon(site(name, keys, "-2").take_part, train_for_ever)
        await until(lambda: len(training) == 2)
        nursery.start_soon(site("c", keys, "-2").take_part, train_for_ever)
        with pytest.warns(P2PFLWarning, match="has round 2 of the previous run, .* of round 1"):
            await until(lambda: len(training) == 3)
        nursery.cancel_scope.cancel()


@pytest.mark.filterwarnings("ignore:Because of privacy.clip_norm, auto means")
async def test_a_dropped_site_returns_and_every_record_has_all_runs(monkeypatch):
    monkeypatch.setattr(record_download, "PART_BYTES", 300)
    noise = {"privacy.clip_norm": 1, "privacy.noise_multiplier": 1}
    init(*"abc")
    await finished("abc", noise)
    assert main(["next", "swarm.yaml", "--drop=c"]) == 0
    await finished("ab", noise, "-2")
    added = [f"--add={each}" for each in on_free_ports("c", "d")]
    assert main(["next", "swarm-2.yaml", "--drop=b", *added]) == 0
    third = await finished("acd", noise, "-3")
    assert [member.reports[-1].privacy.updates for member in third] == [3, 2, 1]
    for state_dir in ("state-a-3", "state-c-3", "state-d"):
        earlier = verified_at(state_dir).earlier_runs
        assert ["".join(sorted(run.sites.values())) for run in earlier] == ["ab", "abc"]
        assert [run.is_link_checked for run in earlier] == [True, True]


@pytest.mark.filterwarnings("ignore:Because of privacy.clip_norm, auto means")
@pytest.mark.filterwarnings("ignore:This peer starts the swarm")
async def test_the_steps_to_a_wider_model_keep_the_key_the_weights_and_epsilon():
    noise = {"privacy.clip_norm": 1, "privacy.noise_multiplier": 1}
    init("a", "b")
    first = await finished("ab", noise)
    assert main(["next", "swarm.yaml"]) == 0
    reports = []

    def wider():
        return nn.Sequential(nn.Linear(64, 128, bias=False), nn.ReLU(), nn.Linear(128, 70))

    with pytest.raises(ConfigError, match=r"files .* aside, .*next --fresh.*p2pfl-torrent export"):
        AsyncPeer(config_of("a", noise, "-2"), wider())
    for file in ("swarm-2.yaml", "site-a-2.yaml", "site-b-2.yaml"):
        await trio.Path(file).unlink()
    assert main(["next", "swarm.yaml", "--fresh"]) == 0
    await trio.Path("state-a/account.pt").write_bytes(b"of Opacus")

    async def follow_the_advice(name):
        model = wider()
        config = config_of(name, noise, "-2")
        assert main(["export", f"state-{name}", f"{name}.safetensors"]) == 0
        model[0].weight.data.copy_(load_file(f"{name}.safetensors")["0.weight"])
        async with AsyncPeer(config, model) as peer:
            assert model[0].weight.equal(first[0].model[0].weight)
            async for _ in peer.rounds():
                reports.append(await peer.exchange(1))

    async with trio.open_nursery() as nursery:
        for name in "ab":
            nursery.start_soon(follow_the_advice, name)
    assert reports[0].model_hash == reports[1].model_hash
    assert [report.privacy.updates for report in reports] == [2, 2]
    assert reports[0].privacy.epsilon > first[0].reports[0].privacy.epsilon
    assert verified_at("state-a-2").genesis.previous is None
    assert await trio.Path("state-a-2/account.pt").read_bytes() == b"of Opacus"


def test_fresh_holds_for_one_run_and_makes_no_site_a_newcomer(capsys):
    init("a", "b")
    assert main(["next", "swarm.yaml", "--fresh", "--before-round=2"]) != 0
    assert "give only one" in capsys.readouterr().err
    assert main(["next", "swarm.yaml", "--fresh", "--add=c"]) == 0
    assert config_of("a", run="-2").storage.fresh
    assert not config_of("c", run="-2").swarm.newcomer
    assert main(["next", "swarm-2.yaml"]) == 0
    assert not config_of("a", run="-3").storage.fresh


@pytest.mark.parametrize(("option", "name"), [("--drop=d", "d"), ("--add=e", "e"), ("", None)])
def test_next_says_whose_values_two_runs_reveal(capsys, option, name):
    init(*"abcd", options="--secure-sums")
    capsys.readouterr()
    assert main(["next", "swarm.yaml", *option.split()]) == 0
    out = capsys.readouterr().out
    assert f"differ by the values of {name}." in out if name else "differ" not in out


@pytest.mark.parametrize("has_database", [True, False])
async def test_damaged_weights_do_not_begin_the_next_run(has_database):
    latest = await first_run("ab", behind="")
    for name in () if has_database else "ab":
        await trio.Path(f"state-{name}/chunks.sqlite").unlink()
    file = trio.Path("state-a/checkpoints/round-2.safetensors")
    saved = await file.read_bytes()
    await file.write_bytes(saved[:-1] + bytes([saved[-1] ^ 0x40]))
    with pytest.raises(P2PFLError, match=r"round-2.* other weights.* swarm\.newcomer: true"):
        site("a", run="-2")
    members = [site("a", {"swarm.newcomer": True}, "-2"), site("b", run="-2")]
    async with running(*members):
        await all_done(members)
    assert verified_at("state-a-2").genesis.initial_hash == latest

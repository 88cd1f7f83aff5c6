"""Named sites: their mistakes end in one sentence on both sides, and their next run goes on."""

from pathlib import Path

import pytest
import torch
import trio
from safetensors.torch import load_file

from p2pfl_torrent import (
    ConfigError,
    GenesisMismatchError,
    Joined,
    JoinError,
    JoinRefused,
    P2PFLWarning,
    PeerConfig,
    WaitingForMembers,
)
from p2pfl_torrent.cli import main
from p2pfl_torrent.store import load_account
from tests.peer.consortium import init, on_free_ports, running, site
from tests.peer.swarms import Member, all_done, at_once, until

NAMES = ("north", "south", "east", "harbour")
OUTDATED = {"federate.secure_sums": False, "federate.start_weights": "first"}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


async def refused(first: Member, second: Member) -> tuple[str, str]:
    """Return the error of a site that comes second, and what the first reports of it."""
    async with running(first):
        await until(lambda: bool(first.events_of(WaitingForMembers)))
        with pytest.raises((GenesisMismatchError, JoinError)) as error:
            await second.take_part(at_once)
        await until(lambda: bool(first.events_of(JoinRefused)))
        absent = first.swarm_member.arrival._refusals.describe_absent()
    assert absent.startswith("Missing: ")
    return str(error.value), absent.partition(". ")[2]


async def test_a_site_without_secure_sums_is_told_only_that(processor_clock):
    init(*NAMES, options="--secure-sums")
    north = site("north")
    assert await refused(north, site("east", OUTDATED)) == (
        "The swarm 'swarm' at north has other terms: federate.secure_sums is off here and on "
        "there. Get the swarm's current file, and start this site again.",
        "east was refused: federate.secure_sums is on here and off there. It needs the swarm's "
        "current file.",
    )
    names = north.events_of(Joined)[0].names
    assert [names[peer] for peer in north.events_of(WaitingForMembers)[0].missing] == [*NAMES[1:]]


async def test_if_the_outdated_site_starts_first_nobody_is_advised_to_protect_less(processor_clock):
    init(*NAMES, options="--secure-sums")
    error, reported = await refused(site("east", OUTDATED), site("north"))
    assert "Keep this site's settings, which protect more: ask east to start again" in error
    assert "Its settings protect more: stop this site" in reported


async def test_other_start_weights_are_reported_on_both_sides(processor_clock):
    init(*NAMES, options="--secure-sums")
    error, reported = await refused(site("north"), site("east", seed=2))
    assert "the model's weights differ from those of north, which started" in error
    assert reported.startswith("east was refused: it has other start weights")
    assert "docs/how-to/privacy.md says how to replace them" in reported


async def test_the_file_of_another_run_is_reported_on_both_sides(processor_clock):
    init("north", "east")
    async with running(north := site("north", {"swarm.name": "ward-2"})):
        await until(lambda: bool(north.events_of(WaitingForMembers)))
        with pytest.raises(
            JoinError, match="north refused: It runs the swarm 'ward-2', not 'swarm'"
        ):
            await site("east", {"federate.join_timeout": 10}).take_part(at_once)
        reported = north.swarm_member.arrival._refusals.describe_absent()
    assert "east was refused: swarm.name is 'ward-2' here and 'swarm' there" in reported


def test_in_another_directory_nothing_is_created(tmp_path, monkeypatch):
    init("north", "east")
    Path("other").mkdir()
    monkeypatch.chdir("other")
    config = PeerConfig.load("../swarm.yaml", "../site-east.yaml").with_values(task__part=1)
    with pytest.raises(ConfigError, match="relative paths count from the working directory"):
        trio.run(Member(config, 1).take_part, at_once)
    assert not list(Path().iterdir())


async def test_the_key_of_another_site_is_named():
    init("north", "east")
    with pytest.raises(
        ConfigError, match=r"is north \(12D3\w+\), but swarm.sites has another for east"
    ):
        await site("east", {"storage.state_dir": "state-north"}).take_part(at_once)


def test_an_open_swarm_warns_of_a_second_state_directory(monkeypatch):
    on_free_ports("a")
    Path("a.yaml").write_text("storage.state_dir: state-a\nbittorrent.enable: false")
    Path("other").mkdir()
    monkeypatch.chdir("other")
    with pytest.warns(P2PFLWarning, match="This peer starts anew in"):
        trio.run(Member(PeerConfig.load("../a.yaml"), 1).take_part, at_once)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Because of privacy.clip_norm, auto means")
async def test_a_new_site_replaces_one_and_all_go_on_from_the_last_model():
    noise = {"privacy.clip_norm": 1, "privacy.noise_multiplier": 1, "federate.total_round_num": 2}
    noise["federate.secure_absent"] = 0
    init(*NAMES, options="--secure-sums --authority keys")
    first = [site(name, noise) for name in NAMES]
    async with running(*first):
        await all_done(first)
    [west] = on_free_ports("west")
    assert main(["next", "swarm.yaml", "--drop=east", f"--add={west}", "--authority=keys"]) == 0
    newcomer, north, *others = second = [
        site(name, noise, "-2", seed)
        for seed, name in enumerate(("west", "north", "south", "harbour"), 5)
    ]
    started = []

    async def keep_start(member, round):
        if round == 1:
            started.append(member.swarm_member.start_weights()["0.weight"].copy())

    async with trio.open_nursery() as nursery:
        for member in (newcomer, north):
            nursery.start_soon(member.take_part, keep_start)
            await until(lambda member=member: bool(member.events_of(WaitingForMembers)))
        for member in others:
            nursery.start_soon(member.take_part, keep_start)
        await all_done(second)
    last = load_file("state-south/checkpoints/round-2.safetensors")["0.weight"]
    assert [last.equal(torch.tensor(each)) for each in started] == [True] * 4
    assert north.id == first[0].id
    assert [member.reports[-1].privacy.updates for member in second] == [2, 4, 4, 4]
    assert load_account(Path("state-north")).updates == 2


@pytest.mark.thorough
async def test_a_site_without_data_is_excused_and_not_one_that_never_joined():
    init("north", "south", "east")
    members = [site(name) for name in ("north", "south", "east")]
    members[2].num_samples = 0
    async with running(*members):
        await all_done(members)
    for member in members:
        [report] = member.reports
        assert (report.never_joined, report.excused, report.expected) == (0, (members[2].id,), 3)


@pytest.mark.slow
async def test_a_site_that_has_missed_the_last_round_gets_advice_that_works():
    init("north", "east", options="--rounds 2")
    first = [site("north"), site("east")]
    async with running(*first):
        await all_done(first)
    await trio.Path("state-east/checkpoints/round-2.safetensors").unlink()
    assert main(["next", "swarm.yaml"]) == 0
    same = {"federate.start_weights": "same"}
    north = site("north", same, "-2")
    async with running(north):
        await until(lambda: bool(north.events_of(WaitingForMembers)))
        with pytest.raises(JoinError, match=r"ended with round 1, .* set swarm\.newcomer: true"):
            await site("east", same, "-2").take_part(at_once)
        east = site("east", {**same, "swarm.newcomer": True}, "-2")
        await east.take_part(at_once)
        await all_done([north])
    assert (east.id, east.reports[-1].model_hash) == (first[1].id, north.reports[-1].model_hash)

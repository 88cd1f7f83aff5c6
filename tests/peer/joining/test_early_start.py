"""Named sites start in any order, also if they cannot be dialled, or begin the next run."""

import shutil
from pathlib import Path

import pytest
import trio

from p2pfl_torrent import JoinError, JoinRefused, P2PFLWarning, WaitingForMembers, WarningIssued
from p2pfl_torrent.cli import main
from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.overlay.host import open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.peer.node.refusals import ADAPTING_SECONDS
from p2pfl_torrent.peer.peer_identity import identity_of
from tests.peer.consortium import config_of, init, on_free_ports, running, site
from tests.peer.swarms import Member, all_done, at_once, until


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def site_without_address(keys):
    sites = [*on_free_ports("north"), f"south={identity_of(Path('state-south'))}"]
    assert main(["init", *(f"--site={each}" for each in sites), "--rounds=1", "--yes"]) == 0
    return Member(combine_sources("swarm.yaml", "site-south.yaml", keys), 1)


def has_reported(member, text):
    return any(text in event.advice for event in member.events_of(WaitingForMembers))


@pytest.mark.thorough
async def test_a_site_that_cannot_be_dialled_waits_for_the_other(processor_clock):
    south, north = site_without_address({}), site("north")
    async with running(south):
        await until(lambda: has_reported(south, "Connection refused"))
        async with running(north):
            await all_done([north, south])
    assert len(south.reports[0].counted) == 2


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"federate.join_timeout": 1}, r"within 1 s \(federate.join_timeout\).*Connection refused"),
        ({"topology.max_connection_attempts": 2}, "^No bootstrap peer .* after 2 attempts"),
    ],
    ids=["time", "attempts"],
)
async def test_it_stops_at_the_limit_that_is_set(keys, message, processor_clock):
    with pytest.raises(JoinError, match=message):
        await site_without_address(keys).take_part(at_once)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["new", "b"])
async def test_a_site_waits_while_another_is_in_the_previous_run(name, processor_clock):
    init("a", "b")
    first = [site(each) for each in "ab"]
    async with running(*first):
        await all_done(first)
    assert main(["next", "swarm.yaml", f"--add={on_free_ports('new')[0]}"]) == 0
    behind = site("a", {"federate.total_round_num": 2})
    second = {each: site(each, run="-2") for each in ("a", "b", "new")}
    early = second.pop(name)
    async with trio.open_nursery() as nursery:
        async with running(behind):
            await until(lambda: bool(behind.events_of(WaitingForMembers)))
            nursery.start_soon(early.take_part, at_once)
            await until(lambda: has_reported(early, "still be in the previous run"))
        async with running(*second.values()):
            await all_done([early, *second.values()])
    assert len(early.reports[0].counted) == 3


@pytest.mark.thorough
async def test_a_site_says_that_another_key_answers_for_its_partner(processor_clock):
    init("a", "b")
    stranger = Identity.load_or_create(Path("other.key"))
    listen = [each.replace("0.0.0.0", "127.0.0.1") for each in config_of("b").network.listen]
    async with open_host(stranger, listen), running(a := site("a")):
        await until(lambda: any("address of b" in e.message for e in a.events_of(WarningIssued)))


def in_fold(name, fold):
    """Create a site for one run of a cross-validation."""
    state = Path(f"state-{name}-{fold}")
    state.mkdir(exist_ok=True)
    shutil.copy(f"state-{name}/identity.key", state)
    run = {"swarm.name": f"fold-{fold}", "storage.state_dir": str(state)}
    return site(name, run)


@pytest.mark.thorough
async def test_a_site_that_is_a_run_ahead_waits_and_is_not_reported(processor_clock):
    init("a", "b")
    slow = in_fold("a", 0)
    ahead = in_fold("b", 1)

    async def run_both_folds():
        await in_fold("b", 0).take_part(at_once)
        await ahead.take_part(at_once)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_both_folds)
        async with slow.peer as peer:
            async for _ in peer.rounds():
                await peer.exchange(1)
            await until(lambda: has_reported(ahead, "a refused: It runs the swarm 'fold-0'"))
            await trio.sleep(2 * ADAPTING_SECONDS)  # on virtual time
        await in_fold("a", 1).take_part(at_once)
    assert len(ahead.reports[0].counted) == 2
    assert not slow.events_of(JoinRefused)


@pytest.mark.thorough
async def test_a_restarted_site_passes_through_a_run_that_the_others_have_left(processor_clock):
    init("a", "b")
    first = [in_fold(name, 0) for name in "ab"]
    async with running(*first):
        await all_done(first)
    async with running(ahead := in_fold("b", 1)):
        await until(lambda: bool(ahead.events_of(WaitingForMembers)))
        restarted = in_fold("a", 0)
        with pytest.warns(P2PFLWarning) as caught:
            await restarted.take_part(at_once)
        await in_fold("a", 1).take_part(at_once)
        await all_done([ahead])
    assert "It runs the swarm 'fold-1'" in str(caught[0].message)
    assert "start over, give every peer a new swarm.name" in str(caught[1].message)
    assert restarted.model[0].weight.equal(first[1].model[0].weight)
    assert len(ahead.reports[0].counted) == 2

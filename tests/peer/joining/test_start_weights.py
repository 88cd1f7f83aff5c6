"""The order in which named sites start does not decide whose weights begin the run."""

from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from p2pfl_torrent import WaitingForMembers
from p2pfl_torrent.cli import main
from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.peer.peer_identity import identity_of
from tests.peer.consortium import on_free_ports, running, site
from tests.peer.swarms import Member, all_done, until

pytestmark = pytest.mark.thorough
PLAIN = {"federate.drift_correction": "off"}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def init(names, hidden=""):
    sites = dict(zip(names, on_free_ports(*names), strict=True))
    sites |= {name: f"{name}={identity_of(Path(f'state-{name}'))}" for name in hidden}
    assert (
        main(["init", *(f"--site={each}" for each in sites.values()), "--rounds=1", "--yes"]) == 0
    )


async def start_in_turn(members):
    """Start each site when the one before it waits, and return the creators of their swarms."""
    async with AsyncExitStack() as stack:
        for member in members:
            await stack.enter_async_context(running(member))
            await until(lambda m=member: m is members[-1] or bool(m.events_of(WaitingForMembers)))
        await all_done(members)
    return {member.swarm_member.genesis.creator for member in members}


@pytest.mark.parametrize(("order", "hidden"), [("abn", ""), ("anb", ""), ("an", "n"), ("an", "a")])
async def test_the_first_listed_site_gives_its_weights(order, hidden, processor_clock):
    init("nab"[: len(order)], hidden)
    sites = {name: site(name, PLAIN, seed=ord(name)) for name in order}
    if hidden == "a":  # it must try more than once
        sites["a"] = Member(combine_sources("swarm.yaml", "site-a.yaml", PLAIN), 1)
    assert await start_in_turn(list(sites.values())) == {sites["n"].id}
    assert "weights of n," in sites["a"].node.start_note
    assert not sites["n"].node.start_note


async def test_so_it_does_if_both_sites_have_waited_alone_before(processor_clock):
    init("na")
    for name in "na":
        async with running(alone := site(name, PLAIN, seed=ord(name))):
            await until(lambda m=alone: bool(m.events_of(WaitingForMembers)))
    sites = [site(name, PLAIN, seed=ord(name)) for name in "an"]
    assert await start_in_turn(sites) == {sites[1].id}


async def test_earlier_files_keep_the_weights_of_the_site_that_starts_first(processor_clock):
    init("na")
    sites = [
        site(name, PLAIN | {"federate.start_weights": "first"}, seed=ord(name)) for name in "an"
    ]
    assert await start_in_turn(sites) == {sites[0].id}
    assert "weights of a," in sites[1].node.start_note


async def test_a_newcomer_may_have_the_only_open_port(processor_clock):
    init("na", hidden="a")
    sites = [site("n", PLAIN | {"swarm.newcomer": True}), site("a", PLAIN, seed=2)]
    assert await start_in_turn(sites) == {sites[1].id}

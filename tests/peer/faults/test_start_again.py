"""All members stop, and restart later in any order. Each lists the others' addresses."""

import os
import random
import shutil
from collections.abc import Mapping, Sequence
from contextlib import aclosing
from pathlib import Path

import pytest
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer, P2PFLError, PeerConfig, RoundReport, RoundStarted
from p2pfl_torrent.core.lifecycle.gathering import Gatherer, Step
from p2pfl_torrent.core.user_events import DeadlineSet, Joined, WaitingForMembers
from p2pfl_torrent.peer.peer_identity import identity_of
from tests.peer.disks import write_private
from tests.peer.joining.test_several_bootstraps import bootstrap_node
from tests.peer.swarms import SECRET, until
from tests.virtual.timeline import PROCESS

TEST_TIMEOUT = 100.0
FIRST_ROUNDS = 2  # number of rounds before all members stop
ROUNDS = 4


class Site:
    """A member's state directory and its permanent address."""

    def __init__(self, folder: Path, number: int) -> None:
        self.state_dir = folder / str(number)
        self.state_dir.mkdir()
        # A loopback address that only this process uses, so that parallel tests do not collide.
        # A virtual network is the test's own, and its addresses must be the same in every run.
        process = 0 if PROCESS.get(None) else os.getpid()
        self.listen = f"/ip4/127.{process % 250 + 1}.{process // 250 % 250}.1/tcp/{4000 + number}"
        self.address = f"{self.listen}/p2p/{identity_of(self.state_dir)}"
        self.reports: list[RoundReport] = []

    def peer(
        self,
        bootstrap: Sequence[str],
        count: int,
        torrent: Mapping[str, float] | None = None,
        **federate: object,
    ) -> AsyncPeer:
        federate = {
            "client_num": count,
            "total_round_num": ROUNDS,
            "join_timeout": 90.0,
            **federate,
        }
        mapping = {
            "federate": federate,
            "bittorrent": torrent or {},
            "topology": {"type": "full"},
            "network": {"listen": [self.listen], "bootstrap": list(bootstrap)},
            "security": {"secret": SECRET},
            "storage": {"state_dir": str(self.state_dir)},
        }
        return AsyncPeer(PeerConfig.from_mapping(mapping), nn.Linear(4, 2))

    async def take_part(
        self, peer: AsyncPeer, until: int = ROUNDS, trained: trio.Event | None = None
    ) -> None:
        """Take part in the rounds up to ``until``. Each training ends when ``trained`` is set."""
        async with peer, aclosing(peer.rounds()) as rounds:
            async for round in rounds:
                if round > until:
                    break
                if trained is not None:
                    await trained.wait()
                self.reports.append(await peer.exchange(num_samples=1))


async def run_first_rounds(sites: Sequence[Site], until: int = FIRST_ROUNDS) -> None:
    """Run all sites for some rounds. The first one starts the swarm."""
    with trio.fail_after(TEST_TIMEOUT):
        async with trio.open_nursery() as nursery:
            for site in sites:
                bootstrap = [] if site is sites[0] else [sites[0].address]
                nursery.start_soon(site.take_part, site.peer(bootstrap, len(sites)), until)


async def until_not_alone(events) -> None:
    """Wait until a peer reports that it waits together with another one."""
    while not any(  # noqa: ASYNC110
        isinstance(event, WaitingForMembers) and event.members > 1 for event in events.drain()
    ):
        await trio.sleep(0.01)


async def until_joined(peer: AsyncPeer) -> None:
    """Wait until a peer has found its swarm."""
    events = peer.events()
    while not any(isinstance(event, Joined) for event in events.drain()):  # noqa: ASYNC110
        await trio.sleep(0.01)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(3))
async def test_members_can_restart_in_any_order(skipping_clock, tmp_path: Path, seed: int) -> None:
    sites = [Site(tmp_path, number) for number in range(1, 5)]
    await run_first_rounds(sites)
    order = random.Random(seed).sample(sites, len(sites))
    with trio.fail_after(TEST_TIMEOUT):
        async with trio.open_nursery() as nursery:
            for site in order:
                others = [other.address for other in sites if other is not site]
                peer = site.peer(others, len(sites))
                nursery.start_soon(site.take_part, peer)
                await until_joined(peer)
    for site in sites:
        assert [report.round for report in site.reports] == [1, 2, 3, 4]
        assert {report.members for report in site.reports} == {len(sites)}
    assert len({site.reports[-1].model_hash for site in sites}) == 1


@pytest.mark.thorough
async def test_a_founder_without_bootstrap_addresses_finds_its_members_again(
    skipping_clock,
    tmp_path: Path,
) -> None:
    founder, *others = sites = [Site(tmp_path, number) for number in range(1, 4)]
    await run_first_rounds(sites)
    with trio.fail_after(TEST_TIMEOUT):
        async with trio.open_nursery() as nursery:
            for site in (
                *others,
                founder,
            ):  # no member lists the founder any more, and it lists none
                bootstrap = [others[0].address] if site is others[1] else []
                peer = site.peer(bootstrap, len(sites))
                nursery.start_soon(site.take_part, peer)
                await until_joined(peer)
    assert {report.members for site in sites for report in site.reports} == {3}


@pytest.mark.thorough
async def test_a_member_without_its_rounds_takes_part_in_the_next_one(
    skipping_clock,
    tmp_path: Path,
) -> None:
    *others, behind = sites = [Site(tmp_path, number) for number in range(1, 5)]
    await run_first_rounds(sites)
    (behind.state_dir / "chunks.sqlite").unlink()  # it knows the swarm, but has lost its rounds
    shutil.rmtree(behind.state_dir / "checkpoints")
    trained = trio.Event()
    late = behind.peer([other.address for other in others], 4)
    with trio.fail_after(TEST_TIMEOUT):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(behind.take_part, late)
            await until_joined(late)
            events = late.events()
            for site in others:
                peer = site.peer([other.address for other in sites if other is not site], 4)
                nursery.start_soon(site.take_part, peer, ROUNDS, trained)
                if site is others[0]:  # else it may first see them when they have begun again
                    await until_not_alone(events)
            while late._runner.member.round != FIRST_ROUNDS + 1:  # noqa: ASYNC110 - there is no event to wait for
                await trio.sleep(0.01)
            trained.set()
    for site in others:
        [report] = [report for report in site.reports if report.round == FIRST_ROUNDS + 1]
        assert {owner.trained_round for owner in report.owners} == {FIRST_ROUNDS + 1}
        assert len(report.owners) == len(sites)


@pytest.mark.thorough
async def test_a_member_without_its_weights_takes_part_although_the_other_was_ready_first(
    skipping_clock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    next_step = Gatherer.next_step

    async def after_the_other(gatherer: Gatherer, own_round: int) -> Step:
        while not own_round and not gatherer.here(own_round).ready:  # noqa: ASYNC110
            await trio.sleep(0.01)
        return await next_step(gatherer, own_round)

    sites = [Site(tmp_path, number) for number in (1, 2)]
    await run_first_rounds(sites)
    shutil.rmtree(sites[1].state_dir / "checkpoints")
    monkeypatch.setattr(Gatherer, "next_step", after_the_other)
    await run_first_rounds(sites, until=ROUNDS)
    for site in sites:
        assert [(report.round, len(report.owners)) for report in site.reports[2:]] == [
            (3, 2),
            (4, 2),
        ]


@pytest.mark.timeout(60)
async def test_a_peer_can_be_cancelled_while_it_starts(tmp_path: Path) -> None:
    with trio.CancelScope() as scope:
        scope.cancel()
        async with Site(tmp_path, 1).peer([], 2):
            pytest.fail("it has started")
    assert scope.cancelled_caught


# --- other settings at a restart -----------------------------------------------------------------


def lose_disk(site: Site) -> None:
    key = (site.state_dir / "identity.key").read_bytes()
    shutil.rmtree(site.state_dir)
    site.state_dir.mkdir()
    write_private(site.state_dir / "identity.key", key)


@pytest.mark.thorough
async def test_all_members_can_change_the_time_outs(skipping_clock, tmp_path: Path) -> None:
    sites = [Site(tmp_path, number) for number in (1, 2)]
    await run_first_rounds(sites)
    addresses = [site.address for site in sites]
    peers = [
        site.peer(addresses, 2, {"timeout": 777.0}, join_timeout=80.0, train_timeout=500.0)
        for site in sites
    ]
    events = peers[0].events(backlog=10_000)
    with trio.fail_after(TEST_TIMEOUT):
        async with trio.open_nursery() as nursery:
            for site, peer in zip(sites, peers, strict=True):
                nursery.start_soon(site.take_part, peer)
    assert [report.round for report in sites[0].reports] == [1, 2, 3, 4]
    deadlines = [event.in_seconds for event in events.drain() if isinstance(event, DeadlineSet)]
    assert deadlines == pytest.approx([777.0, 777.0])


@pytest.mark.thorough
async def test_a_member_whose_time_out_differs_is_warned(tmp_path: Path) -> None:
    first, second = sites = [Site(tmp_path, number) for number in (1, 2)]
    await run_first_rounds(sites)
    with trio.fail_after(TEST_TIMEOUT):
        async with trio.open_nursery() as nursery:
            unchanged = first.peer([], 2, {"timeout": 100.0})
            nursery.start_soon(first.take_part, unchanged)
            await until_joined(unchanged)
            with pytest.warns(UserWarning, match="bittorrent.timeout is 777.0 here and 100.0"):
                await second.take_part(second.peer([first.address], 2, {"timeout": 777.0}))


@pytest.mark.thorough
async def test_another_changed_key_is_named_and_the_rounds_are_kept(tmp_path: Path) -> None:
    first, _ = sites = [Site(tmp_path, number) for number in (1, 2)]
    await run_first_rounds(sites)
    with pytest.raises(P2PFLError, match=r"federate\.quorum is 0\.9 here and unset there"):
        await first.take_part(first.peer([], 2, quorum=0.9))
    assert (first.state_dir / "checkpoints" / f"round-{FIRST_ROUNDS}.safetensors").exists()


@pytest.mark.thorough
async def test_a_directory_without_a_finished_round_is_used_again(tmp_path: Path) -> None:
    sites = [Site(tmp_path, number) for number in (1, 2)]
    for site in sites:
        await site.take_part(site.peer([], 1), until=0)
    addresses = [site.address for site in sites]
    with trio.fail_after(TEST_TIMEOUT):
        async with trio.open_nursery() as nursery:
            for site in sites:
                nursery.start_soon(site.take_part, site.peer(addresses, 2), 1)
    assert [len(site.reports) for site in sites] == [1, 1]


@pytest.mark.thorough
@pytest.mark.parametrize(
    "is_first", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["last", "first"]
)
@pytest.mark.parametrize("has_node", [False, True], ids=["members", "bootstrap node"])
async def test_a_member_that_lost_its_disk_joins_a_run_with_more_rounds(
    skipping_clock, tmp_path: Path, is_first: bool, has_node: bool
) -> None:
    *others, restored = sites = [Site(tmp_path, number) for number in (1, 2, 3)]
    await run_first_rounds(sites)
    lose_disk(restored)
    with trio.fail_after(TEST_TIMEOUT):
        async with bootstrap_node() as node, trio.open_nursery() as nursery:
            addresses = [node.address] if has_node else [site.address for site in sites]
            trained = trio.Event()  # without it, the others may finish within milliseconds
            for site in (restored, *others) if is_first else sites:
                peer = site.peer(addresses, 3, total_round_num=ROUNDS + 1)
                if site is restored:
                    events = peer.events()
                nursery.start_soon(site.take_part, peer, ROUNDS + 1, trained)
                await until_joined(peer)
            await until(lambda: any(isinstance(each, RoundStarted) for each in events.drain()))
            trained.set()
    assert [report.round for report in others[0].reports] == [1, 2, 3, 4, 5]
    assert restored.reports[-1].model_hash == others[0].reports[-1].model_hash

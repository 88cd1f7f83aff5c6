"""A program runs one experiment after another with the address that it was first given."""

from contextlib import asynccontextmanager

import pytest
import trio
from torch import nn

from p2pfl_torrent import (
    AsyncPeer,
    GenesisMismatchError,
    JoinError,
    JoinRefused,
    P2PFLWarning,
    WaitingForMembers,
)
from p2pfl_torrent.config.swarm_secret import without_secret
from p2pfl_torrent.peer.bootstrap_node import serve_bootstrap
from p2pfl_torrent.peer.joining.early_start import NEXT_EXPERIMENT
from tests.peer.swarms import config, until

LOOPBACK = ["/ip4/127.0.0.1/tcp/0"]
MINUTES = 180  # seconds on the skipping clock


class Experiment:
    """One peer of a site. Each of its two rounds adds the mean of the sites' steps to a weight."""

    def __init__(self, site, address=(), *, step=1.0, width=1, count=2, **sections):
        sections["federate"] = {"join_timeout": 3600, **sections.get("federate", {})}
        sections["swarm"] = {"site_name": site, **sections.get("swarm", {})}
        self.model = nn.Linear(width, 1, bias=False)
        nn.init.zeros_(self.model.weight)
        self.peer = AsyncPeer(config(count, list(address), "", sections), self.model)
        self.has_trained = trio.Event()
        self.has_left = trio.Event()
        self._step = step
        self._subscription = self.peer.events(backlog=100_000)
        self._events = []

    async def run(self, stays_until=None):
        async with self.peer as peer:
            async for _ in peer.rounds():
                self.model.weight.data += self._step
                await peer.exchange(1)
            self.has_trained.set()
            if stays_until is not None:
                await stays_until.wait()
        self.has_left.set()

    async def address(self):
        await until(lambda: bool(self.peer.addrs))
        return self.peer.addrs

    @property
    def weight(self):
        return self.model.weight.mean().item()

    def events_of(self, kind):
        self._events += self._subscription.drain()
        return [event for event in self._events if isinstance(event, kind)]

    def waits_for_next(self):
        return any(event.advice == NEXT_EXPERIMENT for event in self.events_of(WaitingForMembers))


@asynccontextmanager
async def tasks():
    with trio.fail_after(10 * MINUTES):
        async with trio.open_nursery() as nursery:
            yield nursery


async def run_all(*experiments):
    async with tasks() as nursery:
        for each in experiments:
            nursery.start_soon(each.run)


async def first_experiment():
    """Run the sites a and b once, and return a's address."""
    a = Experiment("a")
    async with tasks() as nursery:
        nursery.start_soon(a.run)
        address = await a.address()
        await Experiment("b", address).run()
    return address


@pytest.mark.parametrize(
    ("has_secret", "width", "sections"),
    [
        (False, 1, {}),
        (True, 1, {}),
        (False, 2, {}),
        (True, 1, {"swarm": {"run_id": "fixed"}}),
        (False, 1, {"security": {"admission": "open"}}),
    ],
    ids=["loopback", "secret", "another model", "a fixed run id", "open"],
)
async def test_a_site_waits_while_the_first_is_in_the_finished_swarm_or_between_two(
    has_secret, width, sections, processor_clock
):
    a = Experiment("a", **sections)
    may_leave = trio.Event()
    async with tasks() as nursery:
        nursery.start_soon(a.run, may_leave)
        whole = await a.address()
        address = whole if has_secret else [without_secret(each) for each in whole]
        await Experiment("b", address, **sections).run()

        b = Experiment("b", address, step=3, width=width, **sections)
        nursery.start_soon(b.run)
        await until(b.waits_for_next)
        await trio.sleep(MINUTES / 10)
        may_leave.set()
        await a.has_left.wait()
        await trio.sleep(MINUTES)
        again = Experiment("a", step=5, width=width, **sections)
        await again.run()

    assert again.peer.addrs == whole
    assert (again.weight, b.weight) == (8, 8)
    assert a.events_of(JoinRefused) == []


@pytest.mark.thorough
async def test_the_first_site_does_not_move_to_the_swarm_in_which_the_others_stay(processor_clock):
    a = Experiment("a", count=3)
    may_leave = trio.Event()
    async with tasks() as nursery:
        nursery.start_soon(a.run)
        address = await a.address()
        staying = [Experiment(site, address, count=3) for site in "bc"]
        for each in staying:
            nursery.start_soon(each.run, may_leave)
        await a.has_left.wait()

        second = [Experiment("a", step=3, count=3)]
        nursery.start_soon(second[0].run)
        await trio.sleep(MINUTES)
        may_leave.set()
        for site, each in zip("bc", staying, strict=True):
            await each.has_left.wait()
            second.append(Experiment(site, address, step=3, count=3))
            nursery.start_soon(second[-1].run)

    assert [each.weight for each in second] == [6, 6, 6]
    assert second[0].events_of(JoinRefused) == []


@pytest.mark.parametrize("width", [1, 2], ids=["the same model", "another model"])
@pytest.mark.thorough
async def test_sites_meet_again_at_a_bootstrap_node(width, processor_clock):
    address = []
    may_leave = trio.Event()
    async with tasks() as nursery:
        nursery.start_soon(serve_bootstrap, LOOPBACK, None, address.extend)
        await until(lambda: bool(address))
        slow = Experiment("a", address)
        nursery.start_soon(slow.run, may_leave)
        await Experiment("b", address).run()

        b = Experiment("b", address, step=3, width=width)
        nursery.start_soon(b.run)
        await until(b.waits_for_next)
        may_leave.set()
        await slow.has_left.wait()
        a = Experiment("a", address, step=3, width=width)
        await a.run()
        await b.has_left.wait()
        nursery.cancel_scope.cancel()

    assert (a.weight, b.weight) == (6, 6)


@pytest.mark.thorough
async def test_each_experiment_may_have_a_name(processor_clock):
    address = await first_experiment()
    names = {"swarm": {"name": "fold-2"}}
    b = Experiment("b", address, **names)

    await run_all(b, Experiment("a", **names))

    assert b.weight == 2


@pytest.mark.thorough
async def test_a_mistake_in_the_next_experiment_is_reported_at_both_sites(processor_clock):
    address = await first_experiment()
    a = Experiment("a")
    async with tasks() as nursery:
        nursery.start_soon(a.run)
        with pytest.raises(GenesisMismatchError):
            await Experiment("b", address, width=2).run()
        await until(lambda: bool(a.events_of(JoinRefused)))
        nursery.cancel_scope.cancel()


@pytest.mark.thorough
async def test_the_wait_for_the_next_experiment_ends_with_the_join_timeout(processor_clock):
    address = await first_experiment()

    with pytest.raises(JoinError, match=r"within 5 s .* has no further experiment"):
        await Experiment("b", address, federate={"join_timeout": 5}).run()


@pytest.mark.thorough
async def test_a_site_that_has_failed_joins_the_same_experiment_with_a_new_key(processor_clock):
    a = Experiment("a")
    async with tasks() as nursery:
        nursery.start_soon(a.run)
        address = await a.address()
        failing = Experiment("b", address)
        with pytest.raises(MemoryError):
            async with failing.peer:
                raise MemoryError
        again = Experiment("b", address)
        await again.run()

    assert again.peer.peer_id != failing.peer.peer_id
    assert (a.weight, again.weight) == (2, 2)


@pytest.mark.thorough
async def test_a_new_program_joins_a_later_experiment_only_before_it_has_begun(processor_clock):
    address = await first_experiment()
    a = Experiment("a")
    may_leave = trio.Event()
    async with tasks() as nursery:
        nursery.start_soon(a.run, may_leave)
        await a.address()
        early = Experiment("c", address)
        with pytest.warns(P2PFLWarning, match=r"in experiment 2 .* this site in 1. It joins"):
            await early.run()
        with pytest.raises(JoinError, match=r"in experiment 2 .* this site in 1. It does not"):
            await Experiment("d", address).run()
        may_leave.set()

    assert early.weight == 2


@pytest.mark.thorough
async def test_a_site_that_has_missed_an_experiment_does_not_join_the_next(processor_clock):
    address = await first_experiment()
    async with tasks() as nursery:
        nursery.start_soon(Experiment("a").run)
        with pytest.warns(P2PFLWarning, match="in experiment 2"):
            await Experiment("c", address).run()

    async with tasks() as nursery:
        nursery.start_soon(Experiment("a").run)
        with pytest.raises(JoinError, match=r"in experiment 3 .* this site in 2"):
            await Experiment("b", address).run()
        nursery.cancel_scope.cancel()

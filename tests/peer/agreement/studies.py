"""Runs sites that agree and then train, each on a machine of its own on virtual time."""

import shutil
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

import numpy as np
import pytest
import torch
import trio

from p2pfl_torrent import AsyncPeer, P2PFLError
from p2pfl_torrent.cli import main
from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.peer.agreement.site_input import SiteInput
from p2pfl_torrent.peer.agreement.site_result import check_fit, obtain_result, review
from p2pfl_torrent.peer.bootstrap_node import serve_bootstrap
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.peer.peer_identity import identity_of
from tests.virtual.network import Machine
from tests.virtual.plugin import WORLD
from tests.virtual.timeline import PROCESS, Process

NODE_IP = "198.18.100.1"
KINDS = ("address", "files", "secure", "relay", "member-relay")
"""How sites meet. With a relay, they have invitations and accept no connections."""


async def until(condition):
    while not condition():  # noqa: ASYNC110 - on virtual time
        await trio.sleep(0.005)


class Site:
    """A site through all its restarts. Its attributes are those of the latest start."""

    def __init__(self, study, name, number, is_hidden):
        self.study = study
        self.name = name
        self.ip = f"198.18.{number}.1"
        self.id = identity_of(Path(f"state-{name}"))
        self.keys = {}
        self.classes = ["common", name]
        self.table = {"age": np.arange(10.0) + 50 + number, "ill": np.arange(10) % 2}
        self.calls_agree = True
        self.building_seconds = 0.0
        self.training_seconds = 0.1
        self.addresses = []
        self.digests = set()  # of all starts
        study.network.add(Machine(self.ip, 1e7, 0.005, is_hidden))

    def start(self):
        self.result = self.error = None
        self.printed = []
        self.reports = []
        self.has_ended = False
        self._process = Process(self.ip)
        self._scope = trio.CancelScope()
        self.study.nursery.start_soon(self._run, self._process, self._scope)

    async def kill(self):
        self._process.is_frozen = True
        await trio.lowlevel.checkpoint()  # trio may have chosen some of its tasks already
        self.study.network.kill(self._process)
        self.study.killed.append((self._process, self._scope))
        # The dead process keeps its files open and locked, so the next one gets copies.
        dead = shutil.move(f"state-{self.name}", f"dead-{len(self.study.killed)}")
        shutil.copytree(dead, f"state-{self.name}")

    async def _run(self, process, scope):
        PROCESS.set(process)
        try:
            with scope:
                await self._program()
        except P2PFLError as error:
            self.error = str(error)
        except BaseException:
            if not scope.cancel_called:  # a killed process ends without its sockets
                raise
        self.has_ended = True

    async def _program(self):
        config = combine_sources(*self.study.sources(self), self.keys)
        classes = self.classes
        if self.calls_agree:
            config = config.with_values(storage__agreement_dir=config.storage.state_dir)
            own = SiteInput({"classes": classes}, {"n": 10}, self.table, "ill")
            outputs = EventFeed(), self.addresses.append, self.printed.append
            self.result = await obtain_result(config, own, *outputs)
            self.digests.add(self.result.digest)
            check_fit(own, self.result)
            self.printed += review(config, own, self.result)
            classes = self.result.names["classes"]
        await trio.sleep(self.building_seconds)
        model = torch.nn.Linear(2, len(classes), bias=False)
        model.weight.data.zero_()
        self.peer = AsyncPeer(config, model, on_address=self.addresses.append)
        self.events = self.peer._runner.feed.subscribe()
        async with self.peer as peer, aclosing(peer.rounds()) as rounds:
            async for _ in rounds:
                await trio.sleep(self.training_seconds)
                model.weight.data += ord(self.name) / 100
                self.reports.append(await peer.exchange(10))
        self.weights = model.weight.tolist()


class Study:
    """The sites a, b, c and so on, with the files of one of ``KINDS``."""

    def __init__(self, network, nursery, kind, count):
        self.network = network
        self.nursery = nursery
        self.kind = kind
        self.run = ""  # the end of the files' names
        self.keys = {"storage.run_dir": ""}
        self.killed = []
        self._first_hidden = {"relay": 1, "member-relay": 2}.get(kind, count + 1)
        self.sites = [
            Site(self, name, number, number >= self._first_hidden)
            for number, name in enumerate("abcdefghijkl"[:count], 1)
        ]

    async def write_files(self):
        if self.kind == "address":
            return
        options = [
            f"--site={site.name}={site.id}" + f"@{site.ip}:4001" * (number < self._first_hidden)
            for number, site in enumerate(self.sites, 1)
        ]
        if self.kind == "secure":
            options.append("--secure-sums")
        if self.kind.endswith("relay"):
            options.append("--authority=authority")
            identity_of(Path("authority"))
        if self.kind == "relay":
            options.append(f"--bootstrap={await self.nursery.start(self._serve_node)}")
        self.sites[0].keys["network.relay"] = self.kind == "member-relay"
        assert main(["init", *options, "--rounds=3", "--yes"]) == 0

    async def _serve_node(self, task_status):
        self.network.add(Machine(NODE_IP, 1e8, 0.005))
        PROCESS.set(Process(NODE_IP))
        listen = [f"/ip4/{NODE_IP}/tcp/4001"]
        await serve_bootstrap(listen, None, lambda addresses: task_status.started(addresses[0]))

    def sources(self, site):
        if self.kind != "address":
            return f"swarm{self.run}.yaml", f"site-{site.name}{self.run}.yaml", self.keys
        first = self.sites[0]
        own = {
            "federate.client_num": len(self.sites),
            "federate.total_round_num": 3,
            "network.listen": f"/ip4/{site.ip}/tcp/0",
            "network.bootstrap": [] if site is first else first.addresses[:1],
            "storage.state_dir": f"state-{site.name}",
        }
        return own, self.keys

    async def start(self, *sites):
        for site in sites or self.sites:
            site.start()
            await until(lambda site=site: site.addresses or site.has_ended)

    async def ended(self, *sites):
        sites = sites or self.sites
        with trio.move_on_after(240):
            await until(lambda: all(site.has_ended for site in sites))
        assert all(site.has_ended for site in sites), [(s.error, s.printed) for s in sites]

    async def check_one_model(self, *sites):
        """Wait for the sites, which must have had one result in all starts, and one model."""
        sites = sites or self.sites
        await self.ended(*sites)
        assert [site.error for site in sites] == [None] * len(sites)
        for site in sites:
            assert site.digests == {sites[0].result.digest}
            assert site.weights == sites[0].weights
        assert np.all(sites[0].weights)


@asynccontextmanager
async def open_study(request, kind, count=3):
    if WORLD not in request.node.stash:
        pytest.skip("the sites' machines exist only on virtual time")
    world = request.node.stash[WORLD]
    async with trio.open_nursery() as nursery:
        study = Study(world.network, nursery, kind, count)
        try:
            await study.write_files()
            yield study
        finally:
            nursery.cancel_scope.cancel()
            for process, scope in study.killed:
                scope.cancel()
                world.timeline.thaw(process)

"""Real peers on machines that are far apart, with faults of single connections."""

import errno
import math
from collections import defaultdict
from contextlib import asynccontextmanager, suppress

import numpy as np
import pytest
import trio

from p2pfl_torrent import PeerStoppedError
from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.core import user_events as events
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.peer.peer_runner import PeerRunner
from testnet.virtual.messages import Close, Connect, Credit, Data
from tests.peer.swarms import until
from tests.virtual.accusations import ACCUSATIONS
from tests.virtual.network import Machine
from tests.virtual.plugin import WORLD
from tests.virtual.timeline import PROCESS, Process

CONNECTION_RATE = 600_000  # bytes per second: about what cubic reaches if a path loses 0.1 %
PORT = 4001


def world_of(request):
    """Return the running test's virtual world."""
    if WORLD not in request.node.stash:
        pytest.skip("needs virtual time")
    return request.node.stash[WORLD]


class DistantMachine(Machine):
    """A machine 100 ms from the others, each of whose connections sends at a limited rate.

    Attributes:
        forgotten: the connections whose packets are dropped, as by a NAT.
        num_dials: TCP connections that it has tried to open.
    """

    def __init__(self, ip, rate=12.5e6, delay=0.025, connection_rate=CONNECTION_RATE):
        super().__init__(ip, rate, delay)
        self.forgotten = set()
        self.num_dials = 0
        self._connection_rate = connection_rate
        self._free_at = defaultdict(float)

    def send(self, message):
        self.num_dials += isinstance(message, Connect)
        if not isinstance(message, Data | Close):
            super().send(message)
        elif message.connection not in self.forgotten:
            size = len(message.data) if isinstance(message, Data) else 0
            start = max(self.now, self._free_at[message.connection])
            at = self._free_at[message.connection] = start + size / self._connection_rate
            fields = (message.data,) if isinstance(message, Data) else ()
            super().send(type(message)(at, message.connection, *fields))

    def _post(self, message):
        """Keep the queue before that limit short, as TCP's window would."""
        if isinstance(message, Credit) and self._connection_rate < math.inf:
            flow = self.host.flows[message.connection]
            ahead = int(3 * self.host.delay * self._connection_rate)
            flow._limit = min(message.limit, flow._sent + ahead)
            message = Credit(message.at, message.connection, flow._limit)
        super()._post(message)


class Site:
    """A peer on a machine of its own.

    Attributes:
        seconds: that each call of ``exchange`` took.
        most_connections: by neighbour, from its statistics in the last round.
    """

    def __init__(self, world, number, megabytes, keys, **link):
        self.world = world
        self.machine = world.network.add(DistantMachine(f"198.18.{number + 1}.1", **link))
        self.process = Process(self.machine.ip)
        self.history = []
        self.reports = []
        self.seconds = []
        self.most_connections = {}
        self.joining_seconds = math.inf
        self.done = trio.Event()
        self._rng = np.random.default_rng(number)
        start = np.random.default_rng(0 if keys.get("federate.start_weights") == "same" else number)
        values = start.standard_normal(int(megabytes * 250_000), np.float32)
        spec = ModelSpec((TensorSpec("w", "F32", values.shape),))
        usual = {
            "federate.mode": "swarm",
            "network.listen": f"/ip4/{self.machine.ip}/tcp/{PORT}",
            "chunk.compression": "none",
        }
        self.peer = PeerRunner(combine_sources(usual | keys), spec, {"w": values})
        self.peer.feed.subscribe().put = lambda event, t: self.history.append(event)

    async def run(self, train):
        PROCESS.set(self.process)
        began_at = trio.current_time()
        async with self.peer.run():
            self.joining_seconds = trio.current_time() - began_at
            weights = self.peer.member.start_weights()
            for round in self.peer.member.rounds():
                change = 0.01 * self._rng.standard_normal(weights["w"].size, np.float32)
                await train(self, round)
                began_at = trio.current_time()
                result = await self.peer.member.exchange({"w": weights["w"] + change}, 100, {})
                self.seconds.append(trio.current_time() - began_at)
                self.peer.member.reports.finished(result.report)
                self.reports.append(result.report)
                weights = result.weights or weights
                for each in self.peer.member.statistics().neighbours:
                    self.most_connections[each.peer] = each.most_connections
        self.done.set()

    @property
    def pairs(self):
        with suppress(PeerStoppedError):  # it has not joined yet
            return self.peer.member.connection.parallel.pairs()
        return []

    def further_connections(self):
        """Return the numbers by which its machine knows its further connections."""
        further = (each for pair in self.pairs for each in pair.group.further.values())
        return [each._session._socket._connection for each in further]

    def cut(self, connection):
        """Break a connection at both ends."""
        if flow := self.machine.host.flows.get(connection):
            flow.fail(self.machine.now, errno.ECONNRESET)
            flow.reverse.fail(self.machine.now, errno.ECONNRESET)

    def forget(self, connection):
        """Drop all packets of a connection from now on. Its other end has the adjacent number."""
        for machine in self.world.network.machines.values():
            if isinstance(machine, DistantMachine):
                machine.forgotten |= {connection, connection ^ 1}

    def alarms(self):
        """Return its warnings, and the events by which it has blamed or given up a member."""
        return [
            event
            for event in self.history
            if isinstance(event, (*ACCUSATIONS, events.WarningIssued, events.WaitingForAbsent))
            or (isinstance(event, events.MemberChanged) and event.change == "dead")
        ]


async def briefly(site, round):
    await trio.sleep(1)


@asynccontextmanager
async def distant_swarm(world, keys_by_site, *, rounds, megabytes=6, train=briefly, **link):
    """Start a site for each mapping of keys. The block ends when all have left."""
    sites = []
    shared = {
        "federate.mode": "reduce",
        "federate.client_num": len(keys_by_site),
        "federate.total_round_num": rounds,
    }
    async with trio.open_nursery() as nursery:
        for number, keys in enumerate(keys_by_site):
            first = {"network.bootstrap": list(sites[0].peer.addrs)} if sites else {}
            sites.append(Site(world, number, megabytes, shared | first | keys, **link))
            nursery.start_soon(sites[-1].run, train)
            if "network.bootstrap" not in keys:
                await until(lambda: bool(sites[0].peer.addrs))
        yield sites


def check_healthy(sites, rounds):
    """Check that every round was complete and gave one model, and that nobody was blamed."""
    for site in sites:
        assert site.alarms() == []
        assert [report.closed_by for report in site.reports] == ["complete"] * rounds
    assert len({tuple(report.model_hash for report in site.reports) for site in sites}) == 1

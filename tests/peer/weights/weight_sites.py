"""Sites that fetch and serve weights with real files, over streams in memory with slow uplinks."""

import math
import random
from contextlib import asynccontextmanager, suppress
from functools import partial

import numpy as np
import trio

from p2pfl_torrent.core.model.chunking import checkpoint_layout, write_tensors
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec, model_hash
from p2pfl_torrent.core.round.patches import decode_patch, encode_patch
from p2pfl_torrent.core.user_events import PeerDropped
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.peer.weights.shared_files import SharedFiles
from p2pfl_torrent.peer.weights.state_fetcher import Patching, StateFetcher
from p2pfl_torrent.protocols import piece_protocol
from p2pfl_torrent.protocols.piece_protocol import RateLimit
from p2pfl_torrent.protocols.state_protocol import serve_state
from p2pfl_torrent.store import Checkpoints
from p2pfl_torrent.store.patch_files import PatchFiles
from tests.protocols.test_state_protocol import SWARM, Member, pair

SPEC = ModelSpec((TensorSpec("body", "F32", (20, 100_000)), TensorSpec("head", "F32", (1000,))))
SIZE = checkpoint_layout(SPEC).plain_size(0)  # 8 MB
RATE = SIZE / 16  # so a model takes 16 s on an uplink
CHANGE = np.ones(100_000, np.float32)  # the patch of each round, a twentieth of the model


def weights_after(round, head=0.0):
    body = np.arange(round, 2_000_000 + round, dtype=np.float32).reshape(20, -1)
    return {"body": body, "head": np.full(1000, head, np.float32)}


def hash_after(round):
    return model_hash(SPEC, weights_after(round))


def add_change(file, start, write):
    change = np.frombuffer(bytes(decode_patch(file, 1)[0]), np.float32)
    write_tensors(SPEC, {**start, "body": start["body"] + change}, write)


async def run_here(function, *args):
    """Replaces ``trio.to_thread.run_sync``, during which virtual time would run on."""
    return function(*args)


class Site:
    """One process of a peer.

    Attributes:
        knows_pieces: False for an earlier version.
        alter: changes the pieces that it sends.
        sent: bytes on its uplink.
        downlink_rate: bytes per second, which all of its senders share.
    """

    def __init__(self, sites, name, rate):
        self.name, self.rate, self.knows_pieces, self.alter = name, rate, True, bytes
        self.sent, self.events, self._stored = 0, [], {}
        self._sites, self._uplink, rng = sites, trio.StrictFIFOLock(), random.Random(name)
        self.downlink_rate = math.inf
        self._downlink = trio.StrictFIFOLock()
        self.checkpoints = Checkpoints(sites.folder / name, SPEC)
        self.directory = self.checkpoints.directory
        self.patches = PatchFiles(sites.folder / name)
        self.files = SharedFiles(SIZE, self._stored.get, self.patches, rng)
        patching = Patching(lambda: dict(list(self._stored.items())[-1:]), add_change)
        self.fetcher = StateFetcher(
            SPEC, SWARM, self.directory, self._open, self.files, rng, self.events.append,
            lambda: [other for other in sites.by_name if other != name], patching,
        )  # fmt: skip

    def finish(self, *rounds, change=CHANGE):
        """Finish rounds, keep their patches, and delete all checkpoints but the last."""
        for round in rounds:
            self._stored[hash_after(round)] = self.checkpoints.save(round, weights_after(round))
            self.checkpoints.prune(1)
            self.files.trim()
            ends = hash_after(round - 1), hash_after(round)
            self.patches.save(round, encode_patch(*ends, [change.tobytes()]))
        return self

    async def fetch(self, holders, round=1, timeout=60.0, similar=None):
        """Return whether the weights have arrived. They must be the right ones."""
        until = trio.current_time() + timeout
        found = await self.fetcher.fetch_from_all(
            lambda: list(holders), hash_after(round), until, similar
        )
        assert found is None or model_hash(SPEC, found) == hash_after(round)
        return found is not None

    @property
    def blamed(self):
        return [event.peer for event in self.events if isinstance(event, PeerDropped)]

    async def _open(self, peer, protocol):
        other = self._sites.by_name.get(peer)
        self._sites.dialled.append(peer)
        await trio.sleep(0.02 + ord(peer[0]) / 1e4)  # sites answer in the order of their names
        if other is None:
            await trio.sleep(self._sites.dial_timeout)
        if other is None or (protocol == piece_protocol.PROTOCOL_ID and not other.knows_pieces):
            raise EdgeClosedError("no stream")
        client, server = pair(self.name)
        server.write = partial(other._send, self, client, server.write)
        self._sites.nursery.start_soon(other._serve, server, protocol)
        return client

    async def receive(self, num_bytes):
        if self.downlink_rate < math.inf:
            async with self._downlink:
                await trio.sleep(num_bytes / self.downlink_rate)

    async def _send(self, site, receiver, write, data, timeout=None):
        if len(data) < 5000:  # messages and piece lists
            await write(data)
            return
        data = self.alter(data)
        for offset in range(0, len(data), 32 << 10):
            part = data[offset : offset + (32 << 10)]
            async with self._uplink:
                await trio.sleep(len(part) / self.rate)
            await site.receive(len(part))
            if receiver.was_reset:
                raise EdgeClosedError("reset")
            await write(part)
            self.sent += len(part)

    async def _serve(self, stream, protocol):
        with suppress(EdgeClosedError):
            if protocol == piece_protocol.PROTOCOL_ID:
                await piece_protocol.serve_pieces(stream, SWARM, self.files, RateLimit())
            else:
                *_, base_hash = self._stored
                await serve_state(stream, SWARM, Member((2, base_hash, SIZE)))
        await stream.reset()


class Sites:
    def __init__(self, folder, nursery):
        self.folder = folder
        self.nursery = nursery
        self.by_name = {}
        self.dialled = []
        self.dial_timeout = 0.0  # seconds until a dial fails at a site that does not run

    def start(self, name, rate=RATE):
        """Start a site, or start it again with its files."""
        if name in self.by_name:
            self.by_name[name].files.close()
        self.by_name[name] = Site(self, name, rate)
        return self.by_name[name]


@asynccontextmanager
async def open_sites(folder):
    async with trio.open_nursery() as nursery:
        sites = Sites(folder, nursery)
        try:
            yield sites
        finally:
            nursery.cancel_scope.cancel()
            for site in sites.by_name.values():
                site.files.close()

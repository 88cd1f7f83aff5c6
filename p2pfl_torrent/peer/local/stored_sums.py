"""Connects the sums of values to this peer's host and state directory."""

from __future__ import annotations

import secrets

import trio

from p2pfl_torrent.core.genesis import Genesis
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.value_sums.masking import Masking
from p2pfl_torrent.core.value_sums.messages import MAX_MESSAGE, PROTOCOL_ID
from p2pfl_torrent.core.value_sums.places import Place
from p2pfl_torrent.core.value_sums.value_sums import ValueSums
from p2pfl_torrent.drivers.disk_writer import DiskWriter
from p2pfl_torrent.overlay.identity import verify
from p2pfl_torrent.peer.local_peer import LocalPeer
from p2pfl_torrent.peer.network.member_requests import MemberRequests
from p2pfl_torrent.peer.network.swarm_connection import SwarmConnection
from p2pfl_torrent.store.sum_files import SumFiles

FINGERPRINT_DOMAIN = b"p2pfl-torrent sum fingerprints v1\x00"


def start_value_sums(
    local: LocalPeer,
    genesis: Genesis,
    life: Lifecycle,
    connection: SwarmConnection,
    nursery: trio.Nursery,
) -> ValueSums:
    """Return this peer's sums of values, and answer other members' requests from now on."""
    swarm, masking = genesis.swarm_id, None
    if (terms := genesis.terms.secure_sums) is not None:
        members = frozenset(map(PeerId, local.config.security.allow))
        sign = local.identity.sign
        masking = Masking(swarm, members, terms.needed, sign, verify, secrets.randbelow)
    requests = MemberRequests(local.host, connection, PROTOCOL_ID, MAX_MESSAGE, nursery)
    storage = _StoredSums(SumFiles(local.state_dir, swarm), connection.exchange.disk_writer)
    # Ed25519 gives the same signature after a restart, and this one is never sent.
    secret = local.identity.sign(FINGERPRINT_DOMAIN + swarm)
    sums = ValueSums(life, requests, storage, masking, secret)
    nursery.start_soon(requests.serve, sums.answer)
    return sums


class _StoredSums:
    """Implements ``SumStorage``. It writes in a thread, and waits while the disk is full."""

    def __init__(self, files: SumFiles, writer: DiskWriter) -> None:
        self.places, self.result, self.bound_to = files.places, files.result, files.bound_to
        self._files, self._writer = files, writer
        self._binding = trio.Lock()  # two leads may ask at once

    async def keep(self, place: Place, result: bytes, oldest_round: int) -> None:
        await self._writer.run_in_thread(self._files.save_result, place, result, oldest_round)

    async def bind(self, place: Place, owners: tuple[PeerId, ...]) -> None:
        async with self._binding:
            await self._writer.run_in_thread(self._files.save_owners, place, owners)

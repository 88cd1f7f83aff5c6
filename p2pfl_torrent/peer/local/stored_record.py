"""Connects the record of the run to this peer's host and state directory."""

from __future__ import annotations

from contextlib import ExitStack, closing

import trio

from p2pfl_torrent.config import SiteNames
from p2pfl_torrent.core.genesis import Genesis
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.record import earlier_runs
from p2pfl_torrent.core.record.keeper import RecordKeeper
from p2pfl_torrent.core.record.sync import MAX_MESSAGE, PROTOCOL_ID
from p2pfl_torrent.core.round.context import Context
from p2pfl_torrent.overlay.identity import verify
from p2pfl_torrent.peer.joining.record_download import RecordDownload
from p2pfl_torrent.peer.local_peer import LocalPeer
from p2pfl_torrent.peer.network.member_requests import MemberRequests
from p2pfl_torrent.peer.network.swarm_connection import SwarmConnection
from p2pfl_torrent.store.earlier_records import EarlierRecords
from p2pfl_torrent.store.record_archive import RecordArchive
from p2pfl_torrent.store.record_log import RecordLog


def start_record(
    local: LocalPeer,
    context: Context,
    life: Lifecycle,
    connection: SwarmConnection,
    nursery: trio.Nursery,
    resources: ExitStack,
) -> RecordKeeper:
    """Return the keeper of this peer's record, which merges it with others from now on."""
    log = RecordLog(local.state_dir, context.plan.swarm)
    requests = MemberRequests(
        local.host, connection, PROTOCOL_ID, MAX_MESSAGE, nursery, keeps_streams=False
    )
    name = SiteNames(local.config).by_id.get(local.id, local.config.swarm.site_name)
    archive = resources.enter_context(closing(RecordArchive(local.state_dir)))
    keeper = RecordKeeper(
        context,
        life,
        requests,
        verify,
        name=name,
        stored=log.read(),
        store=log.append,
        archive=archive,
    )
    if life.is_networked:
        nursery.start_soon(requests.serve, keeper.answer)
        nursery.start_soon(keeper.run)
    return keeper


def start_record_download(
    local: LocalPeer,
    genesis: Genesis,
    life: Lifecycle,
    connection: SwarmConnection,
    nursery: trio.Nursery,
) -> RecordDownload | None:
    """Serve the records of earlier runs, and return their download; None if none is needed."""
    if genesis.previous is None or not life.is_networked:
        return None
    protocol, limit = earlier_runs.PROTOCOL_ID, earlier_runs.MAX_MESSAGE
    requests = MemberRequests(local.host, connection, protocol, limit, nursery, keeps_streams=False)
    records = EarlierRecords(local.state_dir)
    download = RecordDownload(genesis, records, requests, life.runtime.others)
    nursery.start_soon(requests.serve, download.answer)
    nursery.start_soon(download.run)
    return download

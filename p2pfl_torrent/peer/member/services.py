"""Connects the record, the sums of values and the absences to the host and the state directory."""

import secrets
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress

import trio

from p2pfl_torrent.config import SiteNames
from p2pfl_torrent.core.errors import quoted, shorten
from p2pfl_torrent.core.exchange.exchange_events import Tick
from p2pfl_torrent.core.exchange.waiting import Reason
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.record import earlier_runs
from p2pfl_torrent.core.record.keeper import RecordKeeper
from p2pfl_torrent.core.record.sync import MAX_MESSAGE, PROTOCOL_ID
from p2pfl_torrent.core.round.context import Context
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.core.value_sums import messages as sum_messages
from p2pfl_torrent.core.value_sums.masking import Masking
from p2pfl_torrent.core.value_sums.places import Place
from p2pfl_torrent.core.value_sums.value_sums import ValueSums
from p2pfl_torrent.drivers.disk_writer import DiskWriter
from p2pfl_torrent.overlay.identity import verify
from p2pfl_torrent.peer.joining.record_download import RecordDownload
from p2pfl_torrent.peer.network.member_requests import MemberRequests
from p2pfl_torrent.peer.network.swarm_connection import SwarmConnection
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.store import StoreError
from p2pfl_torrent.store.go_on_file import take_go_on
from p2pfl_torrent.store.record_files import EarlierRecords, RecordArchive, RecordLog
from p2pfl_torrent.store.restart_files import load_absences, save_absences
from p2pfl_torrent.store.sum_files import SumFiles
from p2pfl_torrent.wording import some_of

INTERVAL = 2.0  # seconds between two looks at the absences and the directory

FINGERPRINT_DOMAIN = b"p2pfl-torrent sum fingerprints v1\x00"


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


def start_absences(local: LocalPeer, swarm: bytes, life: Lifecycle, nursery: trio.Nursery) -> None:
    """Restore the absences, save their changes, and let the user end a wait."""
    if not life.is_networked:
        return
    if not life.round_terms.has_deadline and (saved := load_absences(local.state_dir, swarm)):
        life.pace.absences.restore(saved, trio.current_time())
    nursery.start_soon(_keep, local, swarm, life)


async def _keep(local: LocalPeer, swarm: bytes, life: Lifecycle) -> None:
    absences = life.pace.absences
    saved = absences.save(trio.current_time())

    async def save_changes() -> None:
        nonlocal saved
        current = absences.save(trio.current_time())
        if current != saved and not life.round_terms.has_deadline:
            with suppress(StoreError):  # such as a full disk; the other members know them too
                await trio.to_thread.run_sync(save_absences, local.state_dir, swarm, current)
                saved = current

    sites = SiteNames(local.config).by_id
    take_go_on(local.state_dir, sites)  # an old file would apply to all members
    try:
        while True:
            if life.phase == "training":  # so there is no wait to end, unless a member is away
                await local.host.checks.next_check(INTERVAL)
            else:
                await trio.sleep(INTERVAL)
            _follow_go_on_file(local, life, sites)
            await save_changes()
    finally:  # or a restart would wait for a member that has left just before this peer
        with trio.CancelScope(shield=True):
            await save_changes()


def _follow_go_on_file(local: LocalPeer, life: Lifecycle, sites: Mapping[str, str]) -> None:
    request = take_go_on(local.state_dir, sites)
    if request is not None and request.unknown:
        message = (
            f"The file go-on was ignored: {quoted(' '.join(request.unknown))} is no site. "
            f"Create it again, empty or with some of: {shorten(', '.join(sites.values()))}."
        )
        local.feed.emit(WarningIssued(message, message), is_urgent=True)
    elif request is not None and life.round_terms.has_deadline and not life.pace.has_too_few:
        message = (
            f"In round {life.round}, the file go-on was ignored. With a deadline, it only ends "
            "the rounds of a site that is left with too few others."
        )
        local.feed.emit(WarningIssued(message, message), is_urgent=True)
    elif request is not None:
        if life.pace.full:
            _warn_if_full_sites_are_needed(local, life)
        elif request.members is None and life.pace.reasons == {Reason.TRAINING}:
            _warn_that_none_is_away(local, life)
        life.pace.go_on(request.members)
        life.runtime.feed(Tick())


def _warn_that_none_is_away(local: LocalPeer, life: Lifecycle) -> None:
    if life.phase == "exchanging":
        message = (
            f"In round {life.round}, the file go-on was ignored: no awaited site is away. To go on "
            "without a site that still trains, write its name or PeerId into the file."
        )
        local.feed.emit(WarningIssued(message, message), is_urgent=True)


def _warn_if_full_sites_are_needed(local: LocalPeer, life: Lifecycle) -> None:
    if not (life.pace.can_spare_full or life.pace.has_too_few):
        full = some_of(sorted(life.pace.full))
        message = (
            f"In round {life.round}, the file go-on cannot leave out {full}, "
            f"because an average needs {life.round_terms.min_members} sites. Make room on the "
            "full disk, or begin a new run with `p2pfl-torrent next --drop`."
        )
        local.feed.emit(WarningIssued(message, message), is_urgent=True)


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
    requests = MemberRequests(
        local.host, connection, sum_messages.PROTOCOL_ID, sum_messages.MAX_MESSAGE, nursery
    )
    exchange = connection.exchange
    storage = _StoredSums(SumFiles(local.state_dir, swarm), exchange.disk_writer)
    # Ed25519 gives the same signature after a restart, and this one is never sent.
    secret = local.identity.sign(FINGERPRINT_DOMAIN + swarm)
    sums = ValueSums(life, exchange.machine.state, requests, storage, masking, secret)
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

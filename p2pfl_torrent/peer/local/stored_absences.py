"""Connects a peer's ``Absences`` with its state directory."""

from __future__ import annotations

from contextlib import suppress

import trio

from p2pfl_torrent.config import SiteNames
from p2pfl_torrent.core.errors import quoted, shorten
from p2pfl_torrent.core.exchange.exchange_events import Tick
from p2pfl_torrent.core.exchange.waiting import Reason
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.peer.local_peer import LocalPeer
from p2pfl_torrent.store import StoreError
from p2pfl_torrent.store.go_on_file import go_on_path, take_go_on
from p2pfl_torrent.store.restart_files import load_absences, save_absences
from p2pfl_torrent.wording import some_of

INTERVAL = 2.0  # seconds between two looks at the absences and the directory


def start_absences(local: LocalPeer, swarm: bytes, life: Lifecycle, nursery: trio.Nursery) -> None:
    """Restore the absences, save their changes, and let the user end a wait."""
    life.activity.has_temporary_key = local.has_temporary_key
    if not life.is_networked:
        return
    life.wait_reports.go_on_file = go_on_path(local.state_dir)
    if not life.round_terms.has_deadline and (saved := load_absences(local.state_dir, swarm)):
        life.pace.absences.restore(saved, trio.current_time())
    nursery.start_soon(_keep, local, swarm, life)


async def _keep(local: LocalPeer, swarm: bytes, life: Lifecycle) -> None:
    absences = life.pace.absences
    saved = absences.save(trio.current_time())
    has_deadline = life.round_terms.has_deadline
    sites = SiteNames(local.config).by_id
    take_go_on(local.state_dir, sites)  # an old file would apply to all members
    while True:
        await trio.sleep(INTERVAL)
        request = take_go_on(local.state_dir, sites)
        if request is not None and request.unknown:
            message = (
                f"The file go-on was ignored: {quoted(' '.join(request.unknown))} is no site. "
                f"Create it again, empty or with some of: {shorten(', '.join(sites.values()))}."
            )
            local.feed.emit(WarningIssued(message, message), is_urgent=True)
        elif request is not None and has_deadline and not life.pace.has_too_few:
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
        current = absences.save(trio.current_time())
        if current != saved and not has_deadline:
            with suppress(StoreError):  # such as a full disk; the other members know them too
                await trio.to_thread.run_sync(save_absences, local.state_dir, swarm, current)
                saved = current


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

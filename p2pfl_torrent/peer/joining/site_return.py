"""Gives a site without ``storage.state_dir`` a new directory, or that of its killed start."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.genesis import Genesis
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.overlay.identity import IdentityError
from p2pfl_torrent.peer.joining.earlier_swarm import EarlierSwarm
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.peer.node.local_peer import open_local_peer
from p2pfl_torrent.peer.node.site_key import KEY_FILE
from p2pfl_torrent.peer.node.site_secret import site_secret
from p2pfl_torrent.peer.node.temporary_directories import SiteDirectory, directories
from p2pfl_torrent.store import StoreError, load_genesis
from p2pfl_torrent.store.identity_files import SECRET_FILE
from p2pfl_torrent.store.restart_files import MEMBERS_FILE, PORTS_FILE, load_addresses
from p2pfl_torrent.store.stored_genesis import has_begun
from p2pfl_torrent.store.temporary_state import TemporaryState
from p2pfl_torrent.wording import some_of

IDENTITY_FILES = (KEY_FILE, PORTS_FILE, SECRET_FILE, MEMBERS_FILE)
NOT_CONTINUED = (
    "This site starts with a new key, because {cause}. The state of the command's earlier start "
    "stays in {paths} for a week. To continue that run instead, stop this site, move that "
    "directory to a lasting place, and set state_dir to it. Do so at each site that has stopped."
)
NO_MEMBER = "no member of its earlier swarm has kept running"
OTHER_TERMS = "its model or its settings have changed"
SEVERAL = "several copies of this command have stopped, and it cannot know which one it was"

Fits = Callable[[Genesis], bool]
"""Returns whether the site's program and settings can continue a swarm."""


async def choose_directory(
    config: PeerConfig, feed: EventFeed, fits: Fits = lambda genesis: True
) -> SiteDirectory:
    """Return the command's earlier directory if its swarm has gone on, or else a new one.

    Raises:
        ConfigError: the site has no secret for the swarm that it joins.
    """
    site_secret(config, None)  # fails before any directory is made
    command = directories.next_command(config.task.part) if config.bittorrent.enable else ""
    new = TemporaryState.create()  # without the command: a kill must not leave it a second one
    leftovers = new.take_leftovers(command)
    try:
        cause = await _why_not_continued(config, feed, leftovers, fits)
    except BaseException:  # such as Ctrl-C: the next start looks again
        new.delete()
        for leftover in leftovers:
            leftover.release()
        raise
    if leftovers and not cause:
        new.delete()
        chosen = SiteDirectory(leftovers[0], has_earlier_key=True)
    elif len(leftovers) == 1 and not has_begun(leftovers[0].path):
        _move_identity(leftovers[0], new.path)  # the user may have sent the address on
        chosen = SiteDirectory(new, has_earlier_key=True)
    else:
        _set_aside(leftovers, cause, feed)
        chosen = SiteDirectory(new, has_earlier_key=False, can_return=bool(command))
    if chosen.state is new:
        new.set_command(command)
    directories.add(chosen)
    return chosen


async def _why_not_continued(
    config: PeerConfig, feed: EventFeed, leftovers: list[TemporaryState], fits: Fits
) -> str:
    """Return why the site does not continue a leftover; empty if it does, or if there is none."""
    if len(leftovers) != 1:
        return SEVERAL if leftovers else ""
    path = leftovers[0].path
    try:
        genesis = load_genesis(path)
        if genesis is None or not (has_begun(path) or load_addresses(path)):
            return NO_MEMBER
        if not fits(genesis):
            return OTHER_TERMS
        async with open_local_peer(config, feed, path) as local:
            return "" if await EarlierSwarm(local, genesis).has_gone_on() else NO_MEMBER
    except (StoreError, IdentityError) as error:  # as after a power cut
        return f"its earlier state cannot be used ({str(error).rstrip('.')})"


def _move_identity(leftover: TemporaryState, state_dir: Path) -> None:
    for name in IDENTITY_FILES:
        with suppress(FileNotFoundError):
            shutil.move(leftover.path / name, state_dir / name)
    leftover.delete()


def _set_aside(leftovers: list[TemporaryState], cause: str, feed: EventFeed) -> None:
    """Keep the leftovers with results for the user, so that no later start takes them."""
    paths = []
    for leftover in leftovers:
        if has_begun(leftover.path):
            paths.append(str(leftover.path))
            leftover.set_command("")
            leftover.release()
        else:
            leftover.delete()
    if paths:
        message = NOT_CONTINUED.format(cause=cause, paths=some_of(paths))
        feed.emit(WarningIssued("new key", message), is_urgent=True)

"""Loads a peer's key, without creating one where the configuration expects an existing key."""

import stat
from collections.abc import Callable
from pathlib import Path

from p2pfl_torrent.config import PeerConfig, SiteNames
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.overlay.identity import Identity, refuse_virtual_keys
from p2pfl_torrent.store.virtual_state import refuse_virtual_state

KEY_FILE = "identity.key"


def existing_key(config: PeerConfig) -> Identity | None:
    """Return the key with which this peer starts; None if it gets a new one. Creates nothing.

    Raises:
        ConfigError: the configuration names a key, and there is none or another; or a state
            directory or its key is that of a virtual fleet.
        IdentityError: the key cannot be used.
    """
    storage, site, security = config.storage, config.swarm.site, config.security
    folders = [Path(each) for each in (storage.state_dir, storage.previous_dir) if each]
    for each in folders:
        refuse_virtual_state(each)
    agreed = [Path(storage.agreement_dir)] if storage.agreement_dir else []
    folder = next(filter(_may_have_key, [*folders, *agreed]), None)
    if folder is None:
        is_named = site or storage.previous_dir or security.invitation or security.allow
        if is_named and folders:
            raise ConfigError(_no_key(config, folders[-1]))
        if site:
            raise ConfigError(
                f"swarm.site is {site}, but state_dir is empty: name the directory with "
                "that site's key."
            )
        return None
    identity = Identity.load_or_create(folder / KEY_FILE)
    refuse_virtual_keys([identity.peer_id], folder)
    if site and identity.peer_id != config.swarm.sites[site]:
        owner = SiteNames(config).by_id.get(identity.peer_id)
        remedy = (
            f"start with the file of {owner}, or with the state directory of {site}"
            if owner
            else f"put back the {KEY_FILE} whose PeerId this site sent, or send the new PeerId"
        )
        raise ConfigError(
            f"The key in {folder} is {identity.peer_id}, but swarm.sites has another for {site}: "
            f"{remedy}."
        )
    return identity


def _may_have_key(folder: Path) -> bool:
    try:
        return stat.S_ISREG((folder / KEY_FILE).stat().st_mode)
    except (OSError, ValueError) as error:
        return isinstance(error, PermissionError)  # loading the key then explains it


def _no_key(config: PeerConfig, folder: Path) -> str:
    start = f"There is no key in {folder}, and the swarm would not know a new one"
    if beside := config._origin.state_beside_file:
        sibling = Path(beside).with_name(folder.name)  # also for storage.previous_dir
        if any(_may_have_key(each) for each in (Path(beside), sibling)):
            return (
                f"{start}: relative paths count from the working directory, so start in the one "
                f"that has {sibling}."
            )
    key = "previous_dir" if str(folder) == config.storage.previous_dir else "state_dir"
    return (
        f"{start}: set storage.{key} to the directory whose PeerId `p2pfl-torrent id` has printed, "
        f"or put its {KEY_FILE} there."
    )


def warn_of_second_directory(config: PeerConfig, emit: Callable[[WarningIssued], None]) -> None:
    """Warn if a peer gets a new key although its file's folder has a state directory with one."""
    beside = config._origin.state_beside_file
    if beside and _may_have_key(Path(beside)):
        message = (
            f"This peer starts anew in {config.storage.state_dir}, since relative paths count from "
            f"the working directory. To continue {beside}, start it in the directory of its file."
        )
        emit(WarningIssued("state directory", message))

"""Finds a peer's secret, and derives its credential from that (docs/specs/admission.md)."""

import hashlib
from collections.abc import Iterable, Sequence
from enum import Enum, auto
from pathlib import Path

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.swarm_secret import (
    SECRET_VARIABLE,
    SEPARATOR,
    new_secret,
    secret_in,
    secret_in_variable,
    users_secret_in_variable,
)
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.overlay.addresses import is_loopback
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.store.local_sites import list_site, secret_of_site
from p2pfl_torrent.store.stored_genesis import has_begun
from p2pfl_torrent.store.stored_secret import is_secret_received, load_secret, save_secret

SEED_CONTEXT = b"p2pfl-torrent secret v1\x00"

_SET_IT = f"set the same security.secret or {SECRET_VARIABLE} at every site"
NONE_IN_ADDRESS = (
    "This site has no secret for its swarm: give the whole address that the first site has "
    f"printed, which ends in {SEPARATOR}... if it listens for other machines, or {_SET_IT}, or set "
    "security.admission if the swarm has a list, invitations, or is open. An address without a "
    "secret works only for the same user on the same machine, while that site has its state."
)
NONE_FOR_LAN = (
    f"With network.lan, no address brings the swarm's secret: {_SET_IT}, or use the file that "
    "`p2pfl-torrent init` writes."
)
NONE_FOR_STORED_RUN = (
    f"The run in {{}} has a secret that is not stored there: set security.secret or "
    f"{SECRET_VARIABLE} as at the other sites, or give the address of a member."
)
SEVERAL = f"network.bootstrap has addresses with different secrets: {_SET_IT}."
OTHER_IN_ADDRESS = (
    f"{SECRET_VARIABLE} has another secret than the address, and may be left from another run: "
    f"unset it. To use it all the same, remove {SEPARATOR} and what follows from the address."
)
OTHER_IN_STATE = (
    f"{SECRET_VARIABLE} has another secret than the run in {{}}: unset it. To change that run's "
    "secret, set security.secret at every site."
)


class Source(Enum):
    """Where a peer has its secret from."""

    KEY = auto()  # it replaces a stored secret
    VARIABLE = auto()  # it changes no file
    DRAWN = auto()  # by this site, at this start or an earlier one
    RECEIVED = auto()  # with an address, at this start or an earlier one


class SwarmSecret:
    """The secret that admits a peer. Only the public half of the key that it seeds is ever sent.

    A secret from a key or a variable is neither added to addresses nor stored.

    Attributes:
        authority: the key with which each holder signs its own credential.
    """

    def __init__(self, text: str, source: Source) -> None:
        self._source = source
        self._shown = text if source in (Source.DRAWN, Source.RECEIVED) else ""
        self._is_listed = False
        seed = hashlib.sha256(SEED_CONTEXT + text.encode(errors="surrogateescape")).digest()
        self.authority = Identity(seed)

    def added_to(self, addresses: Iterable[str]) -> tuple[str, ...]:
        """Return addresses as programs pass them on."""
        suffix = SEPARATOR + self._shown if self._shown else ""
        return tuple(address + suffix for address in addresses)

    def printed_with(self, addresses: Sequence[str]) -> tuple[str, ...]:
        """Return addresses as a site prints them: with the secret only if nothing else brings it.

        A printed address ends up in logs, and in arguments that all local users can read.
        """
        is_found_locally = self._is_listed and all(map(is_loopback, addresses))
        if self._source is Source.RECEIVED or is_found_locally:
            return tuple(addresses)
        return self.added_to(addresses)

    def store(self, state_dir: Path) -> None:
        """Keep the secret for a restart, so that the printed address stays valid."""
        if self._source is not Source.VARIABLE:
            save_secret(state_dir, self._shown, is_received=self._source is Source.RECEIVED)

    def offer_locally(self, peer: str, state_dir: Path) -> None:
        """Let the same user's other sites find the stored secret by this site's PeerId."""
        self._is_listed = bool(self._shown) and list_site(peer, state_dir, self._shown)


def site_secret(config: PeerConfig, state_dir: Path | None) -> SwarmSecret | None:
    """Return a peer's secret, a new one if it begins a swarm; None if its swarm has none.

    Raises:
        ConfigError: it joins a swarm without a secret, or has several.
        StoreError: the stored secret is damaged.
    """
    if config.security.admission != "secret":
        return None
    if text := given_secret(config):
        if config.security.secret:
            return SwarmSecret(text, Source.KEY)
        if not secret_in_variable():
            return SwarmSecret(text, Source.RECEIVED)
        for folder in _folders(state_dir, config.storage.agreement_dir):
            if users_secret_in_variable() and load_secret(folder) not in ("", text):
                raise ConfigError(OTHER_IN_STATE.format(folder))
        return SwarmSecret(text, Source.VARIABLE)
    if (stored := _stored_secret(config, state_dir)) is not None:
        return stored
    if config.bittorrent.enable:
        _check_that_swarm_is_new(config, state_dir)
    return SwarmSecret(new_secret(), Source.DRAWN)


def given_secret(config: PeerConfig) -> str:
    """Return the secret of the key, the variable or the addresses; empty if they have none.

    Raises:
        ConfigError: the addresses contradict each other, or the variable.
    """
    if config.security.secret:
        return config.security.secret
    addresses = config.network.bootstrap
    found = set(map(secret_in, addresses)) - {""}
    if in_variable := secret_in_variable():
        if users_secret_in_variable() and found - {in_variable}:
            raise ConfigError(OTHER_IN_ADDRESS)
        return in_variable
    found = found or {secret_of_site(each.rpartition("/")[2]) for each in addresses} - {""}
    if len(found) > 1:
        raise ConfigError(SEVERAL)
    return found.pop() if found else ""


def node_secret(state_dir: Path | None) -> SwarmSecret:
    """Return the secret of a bootstrap node's address, and keep it in its state directory."""
    if given := secret_in_variable():
        return SwarmSecret(given, Source.VARIABLE)
    stored = "" if state_dir is None else load_secret(state_dir)
    secret = SwarmSecret(stored or new_secret(), Source.DRAWN)
    if state_dir is not None and not stored:
        secret.store(state_dir)
    return secret


def _stored_secret(config: PeerConfig, state_dir: Path | None) -> SwarmSecret | None:
    for folder in _folders(state_dir, config.storage.agreement_dir, config.storage.previous_dir):
        if text := load_secret(folder):
            is_received = is_secret_received(folder) or bool(config.network.bootstrap)
            return SwarmSecret(text, Source.RECEIVED if is_received else Source.DRAWN)
    return None


def _folders(*paths: Path | str | None) -> list[Path]:
    return [Path(each) for each in paths if each]


def _check_that_swarm_is_new(config: PeerConfig, state_dir: Path | None) -> None:
    if config.network.bootstrap:
        raise ConfigError(NONE_IN_ADDRESS)
    if config.network.lan:
        raise ConfigError(NONE_FOR_LAN)
    if state_dir is not None and has_begun(state_dir):
        raise ConfigError(NONE_FOR_STORED_RUN.format(state_dir))

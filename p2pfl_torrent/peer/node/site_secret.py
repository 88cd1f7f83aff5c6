"""Finds a peer's secret, and derives its credential from that (docs/specs/admission.md)."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from pathlib import Path

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.swarm_secret import (
    SECRET_VARIABLE,
    SEPARATOR,
    new_secret,
    secret_in,
    secret_in_variable,
)
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.store.identity_files import load_secret, save_secret
from p2pfl_torrent.store.stored_genesis import has_begun

SEED_CONTEXT = b"p2pfl-torrent secret v1\x00"

_SET_IT = f"set the same security.secret or {SECRET_VARIABLE} at every site"
NONE_IN_ADDRESS = (
    "This site has no secret for its swarm: give the whole address that a member has printed, "
    f"which ends in {SEPARATOR}..., or {_SET_IT}, or set security.admission if the swarm has a "
    "list, invitations, or is open."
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


class SwarmSecret:
    """The secret that admits a peer. Only the public half of the key that it seeds is ever sent.

    Args:
        is_in_addresses: False for a secret from a key or a variable, which is neither printed nor
            stored.

    Attributes:
        authority: the key with which each holder signs its own credential.
    """

    def __init__(self, text: str, *, is_in_addresses: bool) -> None:
        self._shown = text if is_in_addresses else ""
        seed = hashlib.sha256(SEED_CONTEXT + text.encode(errors="surrogateescape")).digest()
        self.authority = Identity(seed)

    def added_to(self, addresses: Iterable[str]) -> tuple[str, ...]:
        """Return addresses as users pass them on."""
        suffix = SEPARATOR + self._shown if self._shown else ""
        return tuple(address + suffix for address in addresses)

    def store(self, state_dir: Path) -> None:
        """Keep the secret for a restart, so that the printed address stays valid."""
        save_secret(state_dir, self._shown)


def site_secret(config: PeerConfig, state_dir: Path | None) -> SwarmSecret | None:
    """Return a peer's secret, a new one if it begins a swarm; None if its swarm has none.

    Raises:
        ConfigError: it joins a swarm without a secret, or has several.
        StoreError: the stored secret is damaged.
    """
    if config.security.admission != "secret":
        return None
    if given := config.security.secret or secret_in_variable():
        return SwarmSecret(given, is_in_addresses=False)
    in_addresses = set(map(secret_in, config.network.bootstrap)) - {""}
    if len(in_addresses) > 1:
        raise ConfigError(SEVERAL)
    text = in_addresses.pop() if in_addresses else _stored_secret(config, state_dir)
    if not text and config.bittorrent.enable:
        _check_that_swarm_is_new(config, state_dir)
    return SwarmSecret(text or new_secret(), is_in_addresses=True)


def node_secret(state_dir: Path | None) -> SwarmSecret:
    """Return the secret of a bootstrap node's address, and keep it in its state directory."""
    if given := secret_in_variable():
        return SwarmSecret(given, is_in_addresses=False)
    stored = "" if state_dir is None else load_secret(state_dir)
    secret = SwarmSecret(stored or new_secret(), is_in_addresses=True)
    if state_dir is not None and not stored:
        secret.store(state_dir)
    return secret


def _stored_secret(config: PeerConfig, state_dir: Path | None) -> str:
    folders = state_dir, config.storage.agreement_dir, config.storage.previous_dir
    return next(filter(None, (load_secret(Path(each)) for each in folders if each)), "")


def _check_that_swarm_is_new(config: PeerConfig, state_dir: Path | None) -> None:
    if config.network.bootstrap:
        raise ConfigError(NONE_IN_ADDRESS)
    if config.network.lan:
        raise ConfigError(NONE_FOR_LAN)
    if state_dir is not None and has_begun(state_dir):
        raise ConfigError(NONE_FOR_STORED_RUN.format(state_dir))

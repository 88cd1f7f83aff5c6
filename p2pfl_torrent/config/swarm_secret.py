"""A swarm's secret as text: in an address, a key or a variable."""

from __future__ import annotations

import base64
import copy
import os
import secrets
import unicodedata
from typing import Any

from p2pfl_torrent.core.errors import ConfigError

SECRET_VARIABLE = "P2PFL_TORRENT_SECRET"
SEPARATOR = "/secret/"  # stands between an address and its secret
DRAWN_BYTES = 20  # 160 bits, which are 32 characters
MIN_LENGTH = 22  # characters; 128 bits take as many in base64
MAX_LENGTH = 1024

HOW_TO_DRAW = 'python -c "import secrets; print(secrets.token_urlsafe())"'


def new_secret() -> str:
    """Draw a secret. It has only letters and digits, so that shells and YAML need no quotes."""
    return base64.b32encode(secrets.token_bytes(DRAWN_BYTES)).decode().lower()


def normalize_secret(text: str) -> str:
    """Return a typed secret in one form; ValueError with the end of a sentence if it is unfit."""
    secret = unicodedata.normalize("NFC", text.strip())
    if secret and not MIN_LENGTH <= len(secret) <= MAX_LENGTH:
        raise ValueError(
            f"needs {MIN_LENGTH} to {MAX_LENGTH:,} characters that nobody can guess: "
            f"`{HOW_TO_DRAW}` prints such a secret"
        )
    return secret


def secret_in_variable() -> str:
    """Return the secret in the environment; empty if there is none. Raises ``ConfigError``."""
    try:
        return normalize_secret(os.environ.get(SECRET_VARIABLE, ""))
    except ValueError as error:
        raise ConfigError(f"{SECRET_VARIABLE} {error}.") from None


def without_secret(address: str) -> str:
    """Return the multiaddr in an address that a peer or a bootstrap node has printed."""
    return address.partition(SEPARATOR)[0]


def secret_in(address: str) -> str:
    """Return the secret at the end of an address; empty if there is none."""
    return address.partition(SEPARATOR)[2]


def without_secrets(keys: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a configuration's nested keys that contains no secret."""
    keys = copy.deepcopy(keys)
    keys.get("security", {}).pop("secret", None)
    network = keys.get("network", {})
    for name in network.keys() & {"bootstrap", "relay_nodes"}:
        network[name] = list(map(without_secret, network[name] or ()))
    return keys

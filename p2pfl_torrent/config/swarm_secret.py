"""A swarm's secret as text: in an address, a key or a variable."""

import base64
import copy
import os
import re
import secrets
from typing import Any

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.parsing.user_input import compose

SECRET_VARIABLE = "P2PFL_TORRENT_SECRET"
DRAWN_VARIABLE = "_P2PFL_TORRENT_SECRET_IS_DRAWN"  # set if ``run`` or the testnet has set that one
SEPARATOR = "/secret/"  # stands between an address and its secret
DRAWN_BYTES = 20  # 160 bits, which are 32 characters
MIN_LENGTH = 22  # characters; 128 bits take as many in base64
MAX_LENGTH = 1024

HOW_TO_DRAW = 'python -c "import secrets; print(secrets.token_urlsafe())"'

_PLACEHOLDER = re.compile(
    r"""
    \$?\{.*\} | \$\(.*\) | <.*> | \[[\w\ -]*\] | `.*` | %\w+% | %\(\w+\)s  # a template's field
    | \$(env:)?([A-Z0-9_]+|[a-z0-9_]+)  # a shell's variable
    | .*(\$\{[A-Za-z_][\w.:-]{3,}\} | P2PFL_TORRENT | token_urlsafe | os\.environ | getenv).*
    | (?i:.*(
        (change|replace)[\W_]?(me|this|with) | placeholder | redacted
        | your[\W_].*(secret|password|token) | (secret|password|token|goes)[\W_]?here
    ).*)
    """,
    re.VERBOSE | re.DOTALL,
)
_FEWEST_DIFFERENT = 5  # characters; a row of x or * has fewer, and a drawn secret has more


def new_secret() -> str:
    """Draw a secret. It has only letters and digits, so that shells and YAML need no quotes."""
    return base64.b32encode(secrets.token_bytes(DRAWN_BYTES)).decode().lower()


def normalize_secret(text: str) -> str:
    """Return a typed secret in one form; ValueError with the end of a sentence if it is unfit."""
    secret = compose(text.strip())
    remedy = f"`{HOW_TO_DRAW}` prints such a secret"
    if secret and len(secret) <= MAX_LENGTH and _is_placeholder(secret):
        raise ValueError(
            "is a placeholder, which anybody can guess: replace it by a random secret, or remove "
            f"it. No variable in it is expanded. {remedy}"
        )
    if secret and not MIN_LENGTH <= len(secret) <= MAX_LENGTH:
        raise ValueError(
            f"needs {MIN_LENGTH} to {MAX_LENGTH:,} characters that nobody can guess: {remedy}"
        )
    return secret


def _is_placeholder(secret: str) -> bool:
    is_filler = len(secret) >= MIN_LENGTH and len(set(secret)) < _FEWEST_DIFFERENT
    return is_filler or bool(_PLACEHOLDER.fullmatch(secret.strip("\"'")))


def launcher_variables(secret: str) -> dict[str, str]:
    """Return the variables with which a launcher gives its peers a secret that it has drawn."""
    return {SECRET_VARIABLE: secret, DRAWN_VARIABLE: "1"}


def users_secret_in_variable() -> str:
    """As ``secret_in_variable``, but empty for a launcher's secret, which the user cannot unset."""
    return "" if os.environ.get(DRAWN_VARIABLE) else secret_in_variable()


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

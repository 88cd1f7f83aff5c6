"""Checks the addresses and PeerIds in a configuration, without libp2p, which is slow to import."""

from __future__ import annotations

import re
from collections.abc import Iterable

from p2pfl_torrent.config.sections import Sections
from p2pfl_torrent.config.swarm_secret import SEPARATOR, secret_in, without_secret
from p2pfl_torrent.core.errors import ConfigError, quoted

_PEER_ID = "[1-9A-HJ-NP-Za-km-z]{40,64}"  # base58
_PEER_ID_AS_CID = "k[0-9a-z]{50,70}|b[2-7a-z]{50,70}"  # base36 and base32
_PART = r"/[A-Za-z0-9._:%~-]+"
_ADDRESS = re.compile(rf"({_PART}){{2,}}")
_ADDRESS_OF_PEER = re.compile(rf"({_PART}){{2,}}/p2p/({_PEER_ID}|{_PEER_ID_AS_CID})")

_DRAWN_SECRET = re.compile("[a-z2-7]{32}")

_LONGEST_SHOWN = 200  # characters of a wrong address that is quoted whole

_BASE58 = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"
_BASE32 = "abcdefghijklmnopqrstuvwxyz234567"
_CID_PREFIX = b"\x01\x72"  # version 1, a libp2p key
_IDENTITY, _SHA256 = 0x00, 0x12  # the multihashes of PeerIds


def check_addresses(config: Sections) -> None:
    """Raise ConfigError for the first address or PeerId that is malformed."""
    network, security, peer_id = config.network, config.security, re.compile(_PEER_ID)
    _check_form("network.listen", network.listen, _ADDRESS, "/ip4/0.0.0.0/tcp/4001")
    _check_form("network.announce", network.announce, _ADDRESS, "/ip4/192.0.2.1/tcp/4001")
    _check_secrets(config)
    of_peer = "/ip4/192.0.2.1/tcp/4001/p2p/12D3KooW..."
    for name, values, form, example in (
        ("network.bootstrap", list(map(without_secret, network.bootstrap)), _ADDRESS_OF_PEER,
         f"{of_peer}, as that peer printed it"),
        ("network.relay_nodes", list(map(without_secret, network.relay_nodes)), _ADDRESS_OF_PEER,
         of_peer),
        ("security.allow", security.allow, peer_id, "12D3KooW..."),
        ("security.authorities", security.authorities, peer_id, "12D3KooW..."),
        ("swarm.sites", list(config.swarm.sites.values()), peer_id, "12D3KooW..."),
        ("topology.members", config.topology.members, peer_id, "12D3KooW..."),
    ):  # fmt: skip
        _check_form(name, values, form, example)
        for text in (value.rpartition("/")[2] for value in values):
            if not _is_multihash(_decode(text)):
                raise ConfigError(
                    f"{name}: {text} is not a whole PeerId: copy it again, as "
                    "`p2pfl-torrent id DIR` or that peer prints it."
                )


def _check_secrets(config: Sections) -> None:
    network = config.network
    for address in network.bootstrap:
        if SEPARATOR in address and not _DRAWN_SECRET.fullmatch(secret_in(address)):
            raise ConfigError(
                f"network.bootstrap: the secret at the end of {without_secret(address)} is not "
                "whole: copy the address again, as that peer printed it."
            )
    for name, addresses in (("listen", network.listen), ("announce", network.announce)):
        if any(SEPARATOR in address for address in addresses):
            raise ConfigError(f"network.{name} must not contain a secret: end it before /p2p/.")


def _check_form(name: str, values: Iterable[str], form: re.Pattern[str], example: str) -> None:
    for value in values:
        if not form.fullmatch(value):
            # Addresses are longer than other values, and often wrong only at their end.
            shown = repr(value) if len(value) <= _LONGEST_SHOWN else quoted(value)
            raise ConfigError(f"{name}: {shown} is not of the form {example}.")


def _decode(peer_id: str) -> bytes:
    """Return the multihash in a PeerId that matches ``_PEER_ID`` or ``_PEER_ID_AS_CID``."""
    if not re.fullmatch(_PEER_ID_AS_CID, peer_id):
        zeros = len(peer_id) - len(peer_id.lstrip("1"))
        return bytes(zeros) + _to_bytes(_number(peer_id, _BASE58))
    digits = peer_id[1:]
    number = (
        int(digits, 36) if peer_id[0] == "k" else _number(digits, _BASE32) >> 5 * len(digits) % 8
    )
    cid = _to_bytes(number)
    return cid[len(_CID_PREFIX) :] if cid.startswith(_CID_PREFIX) else b""


def _number(digits: str, alphabet: str) -> int:
    number = 0
    for digit in digits:
        number = number * len(alphabet) + alphabet.index(digit)
    return number


def _to_bytes(number: int) -> bytes:
    return number.to_bytes((number.bit_length() + 7) // 8, "big")


def _is_multihash(raw: bytes) -> bool:
    return len(raw) > 2 and raw[0] in (_IDENTITY, _SHA256) and raw[1] == len(raw) - 2

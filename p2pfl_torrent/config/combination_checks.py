"""Checks a whole configuration: bounds, addresses, and which settings can be combined."""

import re
from collections.abc import Iterable
from operator import attrgetter

from p2pfl_torrent.config.config_schema import iterate_keys
from p2pfl_torrent.config.metric_settings import check_metrics
from p2pfl_torrent.config.open_keys import advise_on_key
from p2pfl_torrent.config.privacy_settings import check_privacy
from p2pfl_torrent.config.sections import Sections, aggregation_terms
from p2pfl_torrent.config.site_settings import check_sites, missing_members
from p2pfl_torrent.config.stages import ADAM_KEY, check_stages, deadline_key, is_in_force
from p2pfl_torrent.config.swarm_secret import SEPARATOR, secret_in, without_secret
from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.membership.overlay_topology import (
    min_neighbours,
    topology_of_round,
    validate_topology,
)
from p2pfl_torrent.core.membership.registered_topologies import is_registered, topology_names
from p2pfl_torrent.core.model.aggregators import Aggregator, make_aggregator
from p2pfl_torrent.core.model.importance import check_importance_method
from p2pfl_torrent.core.routes import MODES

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


def check_config(config: Sections) -> None:
    """Raise ConfigError if a value is out of bounds, or settings cannot be combined."""
    _check_bounds(config)
    check_addresses(config)
    check_sites(config)
    _check_admission(config)
    check_importance_method(config.chunk.importance_method)
    _check_topology_name(config.topology.type)
    federate = config.federate
    if federate.min_members > max(2, federate.client_num):
        raise ConfigError(
            f"federate.min_members is {federate.min_members}, above federate.client_num "
            f"({federate.client_num}): the first rounds would merge nothing."
        )
    aggregator = make_aggregator(federate.aggregator, aggregation_terms(config))
    check_stages(config, aggregator)
    _check_topology(config)
    if federate.client_num < aggregator.least:
        raise ConfigError(
            f"federate.aggregator is {federate.aggregator}, which needs federate.client_num of "
            f"at least {aggregator.least}, not {federate.client_num}: with fewer updates it "
            "cannot tell which one is bad. Raise that, or use fedavg."
        )
    needed, is_krum = 2 * federate.byzantine + 3, federate.aggregator in ("krum", "multi_krum")
    least_drawn = needed if is_krum else max(2, aggregator.least)
    if federate.sample > 1 and (federate.sample % 1 or federate.sample < least_drawn):
        raise ConfigError(
            f"federate.sample is {federate.sample:g}: give a share up to 1, or a whole number of "
            f"at least {least_drawn} members for {federate.aggregator}."
        )
    if is_krum and federate.client_num < needed:
        raise ConfigError(
            f"federate.byzantine is {federate.byzantine}: for that {federate.aggregator} needs "
            f"federate.client_num of at least {needed}, not {federate.client_num}; raise that, "
            "or lower federate.byzantine."
        )
    _check_num_updates(config, aggregator)
    check_privacy(config)
    if federate.secure_sums and (problem := missing_members(config)):
        raise ConfigError(problem)
    check_metrics(config)
    if federate.min_work < 1 and (conflict := short_round_conflict(config)):
        raise ConfigError(f"federate.min_work does not work with {conflict}: change one of them.")


def short_round_conflict(config: Sections) -> str:
    """Return the setting that rules out ``federate.min_work``, with the reason; empty if none does.

    The key is no ``Stage``, because a local key must not change what ``auto`` chooses.
    """
    federate = config.federate
    corrections = "whose corrections cancel only if each site keeps its weight"
    if federate.overlap:
        return "federate.overlap, with which the sites do not begin a round together"
    if federate.drift_correction != "off":
        return f"federate.drift_correction: {federate.drift_correction}, {corrections}"
    if make_aggregator(federate.aggregator).has_controls:
        return f"federate.aggregator: {federate.aggregator}, {corrections}"
    if is_in_force(config, ADAM_KEY) and not deadline_key(config):
        return f"{ADAM_KEY}, whose factors fit only if each site keeps its weight"
    return ""


def _check_bounds(config: Sections) -> None:
    for path, item, _ in iterate_keys(Sections):
        value = attrgetter(path)(config)
        bounds = item.metadata["bounds"]
        if isinstance(value, (str, list, dict)):
            if not bounds.contains(len(value)):
                unit = "characters" if isinstance(value, str) else "entries"
                raise ConfigError(f"{path} has {len(value)} {unit}: it may have {bounds}.")
        elif not bounds.contains(value):
            advice = advise_on_key(path)
            raise ConfigError(f"{path} is {quoted(value)}: it must be {bounds}{advice}.")


def _check_num_updates(config: Sections, aggregator: Aggregator) -> None:
    """Check that each peer receives enough versions of a chunk for a robust aggregator."""
    federate = config.federate
    mode = MODES[federate.mode]
    needed = aggregator.least
    if federate.aggregator in ("krum", "multi_krum"):
        needed = 2 * federate.byzantine + 3
    if mode.has_common_model or needed <= 1:
        return
    first = topology_of_round(config.topology_terms(), config.swarm.seed, 1, federate.client_num)
    near = min_neighbours(first, federate.client_num)
    share = federate.fragment_share
    versions = 1 + mode.updates_per_round(near, federate.client_num, share)
    if versions < needed:
        keys = "topology" if mode.fetches_whole_updates else "topology, federate.fragment_share"
        raise ConfigError(
            f"federate.aggregator: {aggregator.name} needs {needed} versions of a chunk, and "
            f"with federate.mode: {federate.mode} a peer with {near} "
            f"neighbour{'s' if near != 1 else ''} gets {versions:g}, its own included: give "
            f"each more neighbours ({keys}), or choose another aggregator."
        )


def _check_admission(config: Sections) -> None:
    security = config.security
    policy = security.admission
    if policy == "allowlist" and not security.allow:
        raise ConfigError(
            "security.admission is allowlist, but security.allow is empty: list the PeerIds of "
            "all peers there, this one's too ('p2pfl-torrent id DIR' prints it)."
        )
    if policy == "invitation" and not security.authorities:
        raise ConfigError(
            "security.admission is invitation, but security.authorities is empty: list the "
            "PeerIds of the keys that may invite ('p2pfl-torrent id DIR' makes one)."
        )
    if policy == "open" and security.secret:
        raise ConfigError(
            "security.secret is given, but security.admission is open, which admits everybody: "
            "remove one of them."
        )
    unread = {
        "allow": security.allow and policy != "allowlist" and not config.federate.secure_sums,
        "authorities": security.authorities and policy in ("secret", "open"),
        "invitation": security.invitation and policy != "invitation",
    }
    for name, is_unread in unread.items():
        if is_unread:
            wanted = "allowlist" if name == "allow" else "invitation"
            raise ConfigError(
                f"security.{name} is given, but security.admission is {policy}: make that "
                f"{wanted}, or remove it."
            )


def _check_topology_name(name: str) -> None:
    if name not in topology_names():
        raise ConfigError(
            f"topology.type may not be {quoted(name)}: use {' or '.join(topology_names())}, or "
            "register it first (register_topology)."
        )


def _check_topology(config: Sections) -> None:
    topology = config.topology
    has_unread_members = topology.members and not is_registered(topology.type)
    if topology.use and topology.type != "custom" and (topology.custom_graph or has_unread_members):
        unread = "custom_graph" if topology.custom_graph else "members"
        raise ConfigError(
            f"topology.{unread} is given, but topology.type is {topology.type}: make the type "
            "custom, or remove it."
        )
    validate_topology(config.topology_terms(), config.federate.client_num)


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

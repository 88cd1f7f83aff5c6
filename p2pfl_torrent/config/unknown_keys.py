"""Finds the unknown keys of a configuration, and the known keys that they may stand for."""

import difflib
from collections.abc import Iterator, Mapping
from dataclasses import is_dataclass
from typing import Any, cast

from p2pfl_torrent.config.config_schema import iterate_keys, key_types
from p2pfl_torrent.config.plain_names import PLAIN_NAME_OF, PLAIN_NAMES
from p2pfl_torrent.core.errors import ConfigError, shorten

MAX_LISTED = 100  # unknown keys in a message; a file that is no configuration can have far more
REFERENCE = "docs/reference/configuration.md"

# The least similarity of two names, as difflib measures it.
CLOSE_IN_SECTION = 0.75  # two swapped letters of four
CLOSE_ELSEWHERE = 0.9  # among all keys, chance alone finds a similar one: `mode` for `model`

_OTHER_NAMES = {
    "federate.total_round_num": "rounds num_rounds n_rounds total_rounds num_server_rounds",
    "federate.client_num": "clients num_clients n_clients peers num_peers num_supernodes num_sites",
    "swarm.site_name": "site_name peer_name client_name node_name nickname label",
    "federate.min_members": "min_clients min_available_clients min_available_nodes min_peers",
    "federate.quorum": "min_fit_clients min_train_nodes min_updates",
    "federate.sample": "fraction_fit fraction_train sample_client_num clients_per_round",
    "federate.aggregator": "strategy aggregation algorithm",
    "federate.secure_sums": "secure_aggregation secagg secure",
    "bittorrent.timeout": "timeout deadline round_timeout exchange_timeout",
    "chunk.compression": "codec quantization quantize compress",
    "network.listen": "port listen_port host ip bind interface",
    "network.bootstrap": "address addresses server server_address initial_peers seeds connect",
    "network.announce": "public_ip public_address external_address external_ip advertise",
    "network.uplink": "bandwidth upload_rate",
    "network.connections_per_peer": "connections num_connections parallel_streams",
    "security.allow": "allowlist whitelist allowed allowed_peers",
    "security.invitation": "invite",
    "security.secret": "token password passphrase",
    "privacy.max_epsilon": "epsilon target_epsilon budget",
    "privacy.noise_multiplier": "noise sigma",
    "privacy.clip_norm": "max_grad_norm clipping_norm",
    "storage.state_dir": "checkpoint_dir checkpoints save_dir",
    "storage.run_dir": "log_dir logdir logs output_dir",
    "task.epochs": "local_epochs",
    "task.lr": "learning_rate",
}
"""What fleets' files and other libraries call a key."""

_EXPLAINED = {
    "federate.quorum": ", the share of the live sites that must have trained before a deadline "
    "starts, together with federate.min_members, the least number of live sites",
    "network.listen": ", as in /ip4/0.0.0.0/tcp/4001",
    "bittorrent.timeout": " (a round's exchange), federate.train_timeout (its training) or "
    "federate.join_timeout (the wait before round 1)",
}
"""What follows a suggested key whose name alone would leave a question."""


def refuse_unknown_keys(root: type[Any], data: object) -> None:
    """Raise one ConfigError that names all unknown keys, if there are any."""
    paths = list(dict.fromkeys(_find_unknown(root, data, "")))
    if len(paths) == 1:
        raise ConfigError(_describe_one(root, paths[0]))
    if paths:
        raise ConfigError(_describe_several(root, paths))


def _find_unknown(kind: type[Any], data: object, prefix: str) -> Iterator[str]:
    """Yield the unknown keys of a section. An unknown section counts as one key."""
    if not isinstance(data, Mapping):
        return
    hints = key_types(kind)
    for written, value in data.items():
        name, _, inner = str(written).partition(".")
        hint = None if name.startswith("_") else hints.get(name)
        if is_dataclass(hint):
            keys = {inner: value} if inner else value
            yield from _find_unknown(cast("type[Any]", hint), keys, f"{prefix}{name}.")
        elif inner or hint is None:
            yield f"{prefix}{written}"


def _describe_one(root: type[Any], path: str) -> str:
    if owner := _key_with_whole_value(root, path):
        return f"{shorten(path)} is not a key: give {owner} its whole value."
    hint = f"see {REFERENCE}."
    if close := similar_key(root, path):
        section, _, name = path.rpartition(".")
        is_typo = close.rpartition(".")[0] == section and _similar(name, [close], CLOSE_IN_SECTION)
        hint = f"did you mean {_name(close, path)}{'' if is_typo else _EXPLAINED.get(close, '')}?"
    return f"{shorten(path)} is not a key; {hint}"


def _describe_several(root: type[Any], paths: list[str]) -> str:
    names = [shorten(path) + _short_hint(root, path) for path in paths[:MAX_LISTED]]
    if len(paths) > MAX_LISTED:
        names.append(f"{len(paths) - MAX_LISTED:,} more")
    listed = f"{', '.join(names[:-1])} and {names[-1]}"
    return f"{listed} are not keys: correct or remove them; see {REFERENCE}."


def _short_hint(root: type[Any], path: str) -> str:
    if owner := _key_with_whole_value(root, path):
        return f" (give {owner} its whole value)"
    close = similar_key(root, path)
    return f" (did you mean {_name(close, path)}?)" if close else ""


def _name(key: str, path: str) -> str:
    """Return what to write in place of an unknown key: at the top, its plain name if it has one."""
    if "." in path:
        return key
    if key == "swarm.sites":
        return "peers, their number, or swarm.sites, their names"
    if key == "swarm.name":
        return "site, the name of this site, or swarm.name, that of the whole swarm"
    return PLAIN_NAME_OF.get(key, key)


def _key_with_whole_value(root: type[Any], path: str) -> str:
    """Return the key that a path takes for a section; empty if there is none."""
    parent = path.rpartition(".")[0]
    return parent if any(key == parent for key, _, _ in iterate_keys(root)) else ""


def similar_key(root: type[Any], path: str) -> str:
    """Return the key that an unknown one probably means; empty if none is close."""
    parent, _, name = path.rpartition(".")
    known = [known for known, _, _ in iterate_keys(root)]
    sections = sorted({key.partition(".")[0] for key in known})
    beside = [key for key in known if key.rpartition(".")[0] == parent] if parent else sections
    # Keys in deeper sections have common names such as `num_samples`, but a narrow meaning.
    elsewhere = [key for key in known if key.count(".") <= max(1, path.count("."))]
    same_name = [] if name in beside else [key for key in elsewhere if key.endswith(f".{name}")]
    close = [key for key, names in _OTHER_NAMES.items() if name.replace("-", "_") in names.split()]
    close = close or same_name
    close = close or _similar(name, beside, CLOSE_IN_SECTION)
    if not parent:
        close = close or _similar(name, list(PLAIN_NAMES), CLOSE_IN_SECTION)
    close = close or _similar(name, elsewhere, CLOSE_ELSEWHERE)
    close = close or [key for key in beside if key.startswith(f"{path}_")]
    if not close and not parent:  # as in `federate_mode`
        close = difflib.get_close_matches(path, known, 1, CLOSE_ELSEWHERE)
    return close[0] if close else ""


def _similar(name: str, keys: list[str], cutoff: float) -> list[str]:
    """Return the keys whose last part is most like a name. Equal sections would make all alike."""
    close = difflib.get_close_matches(name, {key.rpartition(".")[2] for key in keys}, 1, cutoff)
    return [key for key in keys if key.rpartition(".")[2] in close]

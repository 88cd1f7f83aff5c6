"""The plain names of the most used keys, such as ``deadline`` for ``bittorrent.timeout``.

They are translated where a configuration is read, so all other code knows only the long keys.
"""

from collections.abc import Mapping
from typing import Any

PLAIN_NAMES = {
    "address": "network.bootstrap",
    "listen": "network.listen",
    "peers": "federate.client_num",
    "rounds": "federate.total_round_num",
    "topology": "topology.type",
    "importance": "chunk.importance_method",
    "deadline": "bittorrent.timeout",
    "state_dir": "storage.state_dir",
    "site": "swarm.site_name",
}
"""Each plain name with its key."""

PLAIN_NAME_OF = {key: name for name, key in PLAIN_NAMES.items()}


def plain_entries(data: object) -> dict[str, Any]:
    """Return the entries with a plain name at the top of a file or dictionary."""
    if not isinstance(data, Mapping):
        return {}
    found = {name: data[name] for name in PLAIN_NAMES if name in data}
    if isinstance(found.get("topology"), Mapping | None):  # the section of that name
        found.pop("topology", None)
    return found


def places_of(data: object, key: str) -> list[tuple[dict[str, Any], str]]:
    """Find a key such as ``storage.state_dir`` in a file's unchecked content, in any spelling.

    Returns:
        Each dictionary that has the key, with the key's name there.
    """
    if not isinstance(data, dict):
        return []
    section, _, name = key.partition(".")
    places = [(data.get(section), name), (data, key)]
    places += [(data, plain) for plain in plain_entries(data) if PLAIN_NAMES[plain] == key]
    return [(holder, at) for holder, at in places if isinstance(holder, dict) and at in holder]

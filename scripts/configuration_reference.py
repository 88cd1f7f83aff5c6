"""Writes ``docs/reference/configuration.md`` from the schema of the configuration.

python scripts/configuration_reference.py           # writes the page
python scripts/configuration_reference.py --check   # exit 1 if it is not up to date
"""

import sys
from collections.abc import Iterable, Iterator
from itertools import groupby
from pathlib import Path

from p2pfl_torrent.config import KeyReference, list_keys
from p2pfl_torrent.config.open_keys import PACE_KEYS, unset_word
from p2pfl_torrent.config.plain_names import PLAIN_NAME_OF

PAGE = Path(__file__).resolve().parent.parent / "docs" / "reference" / "configuration.md"

MAX_COUNT = 2**31

INTRODUCTION = """\
# Configuration reference

Made by `python scripts/configuration_reference.py` from `p2pfl_torrent/config/config_schema.py`,
which also gives the reason for each default.

`p2pfl-torrent init` writes a file with comments, and `PeerConfig.load` reads it. Every key has a
default, and an unknown key is an error.

Eight keys also have a *plain name*, such as `deadline` for `bittorrent.timeout`. It works at the
top of a file or dictionary, in `with_values` and `--set`, and as an argument of `attach`, `join`,
`agree` and the callbacks. `config.peers` and the like return the values, except for `topology`,
which is a section. A file or dictionary may not give the two spellings different values, but
`listen` replaces an address on 127.0.0.1, as `init` writes it.

A key with the scope *genesis* must be the same at all peers; a peer with another value is refused,
with the key's name. With the scope *local*, each peer may have its own value.
"""

NOTATION = f"""\
## How to write values

By default, rounds have no deadline. Some time-outs are `automatic`: they follow the pace of the
run, and a number in their place [can set a deadline](failures.md#deadlines). To unset a deadline or
such a time-out of an earlier file, write `none` or `automatic`, or pass `None`. For other keys,
these words have no such meaning. To unset a path, write `""`.

Values may be written as people type them: `1e-3` and `"7"` are numbers, `MESH` is `mesh`, and a
single value is a list of one. Times, rates, sizes and shares may have units: `1 min 30 s`,
`30 Mbit`, `64 KiB`, `80 %`. In Python, a time may be a `timedelta`.
Relative paths count from the directory in which the configuration was read,
and `~` is the home directory. Files are UTF-8 or UTF-16 text of at most 1 MiB. YAML's
merge keys (`<<: *base`) work, and so does a section that is continued further down in the file.
If you load two files, a key in the later one replaces the
same key of the earlier one. Integers without an upper bound go up to {MAX_COUNT:,}.
"""

USUAL = (
    "federate.client_num", "federate.total_round_num", "network.bootstrap", "network.listen",
    "storage.state_dir", "bittorrent.timeout", "topology.type", "chunk.importance_method",
    "swarm.name", "storage.run_dir", "federate.mode", "federate.aggregator",
    "federate.min_members", "chunk.compression", "chunk.exclude",
)  # fmt: skip
"""The keys that most users need, with which the page begins."""

READERS = {
    "swarm": "For studies with named sites. `p2pfl-torrent init` and `next` write these keys.",
    "federate": "For those who tune how the model learns, or how long rounds wait.",
    "topology": "For those who study overlays, or draw their own.",
    "bittorrent": "For those who study or tune the transfer of chunks.",
    "chunk": "For large or partly frozen models, slow links, and studies of importance.",
    "network": "For sites behind routers and firewalls.",
    "security": "For swarms that admit only known sites.",
    "storage": "For those who continue one run in another, or must save disk space.",
    "metrics": "For those who watch a run with Prometheus or TensorBoard.",
    "task": "For the built-in recipes of `p2pfl-torrent join`. Your own program needs none.",
    "privacy": "For runs with differential privacy.",
}
"""Who needs the other keys of each section."""


def markdown(rows: Iterable[KeyReference]) -> str:
    """Return the page."""
    by_path = {row.path: row for row in rows}
    usual = [by_path.pop(path) for path in USUAL if path in by_path]
    parts = [INTRODUCTION, "## The keys that most runs need\n", *_table(usual, ""), "", NOTATION]
    for section, keys in groupby(by_path.values(), key=lambda row: row.path.partition(".")[0]):
        parts += [f"## {section}\n", f"{READERS[section]}\n", *_table(keys, f"{section}."), ""]
    return "\n".join(parts)


def _table(rows: Iterable[KeyReference], prefix: str) -> Iterator[str]:
    """Yield the lines of a table, in which the keys lack a prefix."""
    yield "| Key | Type | Default | Scope | Meaning |"
    yield "| --- | --- | --- | --- | --- |"
    for row in rows:
        key = f"`{row.path.removeprefix(prefix)}`"
        if row.path in PLAIN_NAME_OF:
            key = f"`{PLAIN_NAME_OF[row.path]}`, or {key}"
        default = unset_word(row.path) if row.path in PACE_KEYS else row.default
        cells = (key, _type(row), f"`{default}`", row.scope, row.meaning)
        yield f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in cells)} |"


def _type(row: KeyReference) -> str:
    """Shorten a key's type: list choices with commas, and leave out the common upper bound."""
    text = row.type.replace(f" to {MAX_COUNT:,}", "").replace("whole number", "integer")
    return text.replace(" or ", ", ") if text.count(" or ") > 1 else text


def main(arguments: list[str]) -> int:
    """Write the page, or check it."""
    text = markdown(list_keys())
    if "--check" in arguments:
        return 0 if PAGE.exists() and PAGE.read_text(encoding="utf-8") == text else 1
    PAGE.parent.mkdir(parents=True, exist_ok=True)
    PAGE.write_text(text, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

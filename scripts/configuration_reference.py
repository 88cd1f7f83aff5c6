"""Writes ``docs/reference/configuration.md`` from the schema of the configuration.

python scripts/configuration_reference.py           # writes the page
python scripts/configuration_reference.py --check   # exit 1 if it is not up to date
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from itertools import groupby
from pathlib import Path

from p2pfl_torrent.config import KeyReference, list_keys
from p2pfl_torrent.config.open_keys import PACE_KEYS, unset_word
from p2pfl_torrent.config.plain_names import PLAIN_NAME_OF

PAGE = Path(__file__).resolve().parent.parent / "docs" / "reference" / "configuration.md"

MAX_COUNT = 2**31

INTRODUCTION = f"""\
# Configuration reference

Made by `python scripts/configuration_reference.py` from `p2pfl_torrent/config/config_schema.py`,
which also gives the reason for each default.

`p2pfl-torrent init` writes a file with comments, and `PeerConfig.load` reads it. Every key has a
default, and an unknown key is an error. Integers without an upper bound go up to {MAX_COUNT:,}.

Eight keys also have a *plain name*, such as `deadline` for `bittorrent.timeout`. It works at the
top of a file or dictionary, in `with_values` and `--set`, and as an argument of `attach`, `join`,
`agree` and the callbacks. A file or dictionary may not give the two spellings different values.

By default, rounds have no deadline. Some time-outs are `automatic`: they follow the pace of the
run, and a number in their place [can set a deadline](failures.md#deadlines). To remove the value of
an earlier file, write `none` or `automatic`, or pass `None`.

| Scope | Means |
| --- | --- |
| *genesis* | the same at all peers; one with another value is refused, with the key's name |
| *local* | each peer may have its own value |

Values may be written as people type them: `1e-3` and `"7"` are numbers, `MESH` is `mesh`, and a
single value is a list of one. Times, rates, sizes and shares may have units: `10 min`, `30 Mbit`,
`64 KiB`, `80 %`. Relative paths count from the directory in which the configuration
was read, and `~` is the home directory. Files are UTF-8 or UTF-16 text of at most 1 MiB. YAML's
merge keys (`<<: *base`) work. If you load two files, a key in the later one replaces the
same key of the earlier one.
"""


def markdown(rows: Iterable[KeyReference]) -> str:
    """Return the page."""
    parts = [INTRODUCTION]
    for section, keys in groupby(rows, key=lambda row: row.path.partition(".")[0]):
        parts.append(f"\n## {section}\n")
        parts.append("| Key | Type | Default | Scope | Meaning |")
        parts.append("| --- | --- | --- | --- | --- |")
        for row in keys:
            key = f"`{row.path.partition('.')[2]}`"
            if row.path in PLAIN_NAME_OF:
                key += f", plain name `{PLAIN_NAME_OF[row.path]}`"
            default = unset_word(row.path) if row.path in PACE_KEYS else row.default
            cells = (key, _type(row), f"`{default}`", row.scope, row.meaning)
            parts.append(f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in cells)} |")
    return "\n".join(parts) + "\n"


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

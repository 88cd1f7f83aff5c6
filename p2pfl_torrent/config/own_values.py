"""Remembers the long values of ``same``, so that messages can show more than their hashes.

Only this site's messages use them. The terms, which other peers get, have just the hash.
"""

from __future__ import annotations

from collections import deque

from p2pfl_torrent.core.errors import shorten

MAX_KEPT = 64  # values; a peer has 16 at most, and a process may run several peers
MAX_SHOWN = 300  # characters of a value that is shown whole
SAMPLES = 8  # entries that are shown of a longer one, beside the last
MAX_SAMPLE = 24  # characters

_kept: deque[tuple[str, str]] = deque(maxlen=MAX_KEPT)


def remember(hashed: str, text: str) -> None:
    """Keep a form of a text that two people can compare, under the term that stands for it."""
    if len(text) > MAX_SHOWN:
        entries = text[1:-1].split(", ")
        # These places are the same at sites whose numbers of entries differ a little.
        step = 1 << (len(entries) // SAMPLES).bit_length()
        places = sorted({*range(0, len(entries), step), len(entries) - 1})
        shown = (f"no. {place + 1} is {shorten(entries[place])[:MAX_SAMPLE]}" for place in places)
        text = f"{len(entries):,} entries, of which {', '.join(shown)}"
    _kept.append((hashed, text if text.isprintable() else ascii(text)))


def own_value(hashed: str) -> str:
    """Return a remark with the value behind one of this site's terms; empty if there is none."""
    text = dict(_kept.copy()).get(hashed)
    return f" (this site has {text})" if text else ""

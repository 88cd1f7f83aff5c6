"""Remembers the long values of ``same`` and the layers' names, so that messages can show them.

Only this site's messages use them. The terms, which other peers get, have just the hash.
"""

import base64
import hashlib
from collections import deque
from collections.abc import Collection

from p2pfl_torrent.core.errors import shorten
from p2pfl_torrent.core.terms.meanings import TAG_LENGTH

MAX_KEPT = 64  # values; a peer has 16 at most, and a process may run several peers
MAX_SHOWN = 300  # characters of a value that is shown whole
SAMPLES = 8  # entries that are shown of a longer one, each with a hash of those up to the next
MAX_SAMPLE = 24  # characters

_kept: deque[tuple[str, str]] = deque(maxlen=MAX_KEPT)
_layers: dict[str, str] = {}  # paths by their tags


def remember(hashed: str, text: str) -> None:
    """Keep a form of a text that two people can compare, under the term that stands for it."""
    if len(text) > MAX_SHOWN:
        entries = text[1:-1].split(", ")
        # These places are the same at sites whose numbers of entries differ a little.
        step = 1 << (len(entries) // SAMPLES).bit_length()
        shown = (_sample(entries[at : at + step], at + 1) for at in range(0, len(entries), step))
        text = f"{len(entries):,} entries, of which {', '.join(shown)}"
    _kept.append((hashed, text if text.isprintable() else ascii(text)))


def _sample(entries: list[str], first: int) -> str:
    """Show the first of some entries, and a hash by which a difference in any of them shows."""
    digest = hashlib.sha256(ascii(entries).encode()).hexdigest()[:4]
    last = first + len(entries) - 1
    return f"no. {first} is {shorten(entries[0])[:MAX_SAMPLE]} [{first} to {last}: hash {digest}]"


def own_value(hashed: str) -> str:
    """Return a remark with the value behind one of this site's terms; empty if there is none."""
    text = dict(_kept.copy()).get(hashed)
    return f" (this site has {text})" if text else ""


def remember_layer(path: str) -> str:
    """Keep a layer's path, and return the tag that stands for it."""
    digest = hashlib.sha256(path.encode(errors="surrogatepass")).digest()
    tag = base64.b85encode(digest[:4]).decode()[-TAG_LENGTH:]
    _layers[tag] = path
    return tag


def first_layer(tags: Collection[str]) -> tuple[str, str]:
    """Return the tag and the path of the first of these layers of this site's model."""
    known = (each for each in _layers.copy().items() if each[0] in tags)
    return next(known, (min(tags), "?"))

"""Parses names and numbers that users type, in any spelling that can have only one meaning."""

import re
import unicodedata
from collections.abc import Iterable, Sequence
from typing import Any, TypeGuard

MAX_DIGITS = 100  # of a whole number; Python cannot print thousands, or make a float of them
MAX_COMPOSED = 4096  # characters; far above the limit of any name or secret

JOINERS = "\u200c\u200d"
"""The zero-width non-joiner and joiner, which Persian, Indic scripts and emojis need."""

_JOINER_IN_WORD = re.compile(rf"(?<=[^\x00-\x7f{JOINERS}])[{JOINERS}]")
_BEFORE_ADDRESS = re.compile(
    r"(^|=)[A-Za-z]:/[^=:]*?(?=/(?:ip[46]|dns[46]?)/[^/]+/(?:tcp/\d|(?:wss?|tls)/)|/dnsaddr/)"
)


def is_sequence(value: object) -> TypeGuard[Sequence[Any]]:
    """Whether a value is a list of any type, such as Hydra's ``ListConfig``, and not a text."""
    return isinstance(value, Sequence) and not isinstance(value, (str, bytes, bytearray))


def restore_address(text: str) -> str:
    """Remove the ``C:/Program Files/Git`` that Git Bash puts before a multiaddress."""
    return _BEFORE_ADDRESS.sub(r"\1", text)


def match_word(text: str, known: Iterable[str]) -> str:
    """Return the known word that a text means, ``mesh`` for ``MESH``, or else the text itself.

    Hyphens and spaces count as underscores.
    """
    wanted = _simplify(text)
    return next((word for word in known if _simplify(word) == wanted), text)


def _simplify(text: str) -> str:
    return re.sub(
        r"[\s-]+", "_", unicodedata.normalize("NFKC", text[:MAX_COMPOSED]).strip().lower()
    )


def normalize_name(text: str) -> str:
    """Return a name in one form, so that two names that look the same are equal.

    macOS may store an accent as a separate character, and a no-break space looks like any other.
    """
    return re.sub(r"\s", " ", compose(repair_text(text)))


def compose(text: str) -> str:
    """Return a text in Unicode's form NFC, unless it is too long to be a name or a secret.

    Sorting a row of accents takes quadratic time, so a longer text is left to be refused.
    """
    return text if len(text) > MAX_COMPOSED else unicodedata.normalize("NFC", text)


def is_printable_name(text: str) -> bool:
    """As ``str.isprintable``, but a joiner may follow a character that is not in ASCII."""
    return _JOINER_IN_WORD.sub("", text).isprintable()


def repair_text(text: str) -> str:
    """Return a text that UTF-8 can encode.

    Python keeps the bytes of a file name or argument that the locale cannot decode as surrogates.
    They are read as UTF-8 here, or else escaped.
    """
    try:
        return text.encode(errors="surrogateescape").decode(errors="backslashreplace")
    except UnicodeEncodeError:  # other surrogates, which stand for no bytes
        return text.encode(errors="backslashreplace").decode()


def repair_texts(value: Any) -> Any:
    """Apply ``repair_text`` to all texts in nested dictionaries and lists."""
    if isinstance(value, dict):
        return {repair_texts(key): repair_texts(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [repair_texts(each) for each in value]
    return repair_text(value) if isinstance(value, str) else value


def parse_float(text: str) -> float | None:
    """Parse a number such as ``1e-3``; None for anything else."""
    try:
        return float(_clean_number(text))
    except ValueError:
        return None


def parse_int(text: str) -> int | None:
    """Parse a whole number such as ``10_000``, ``1e6``, ``7.0`` or ``0x1F``; None for others."""
    if len(text.strip()) > MAX_DIGITS:
        return None
    for base in (10, 0):  # 0: the base is given by a prefix such as 0x
        try:
            return int(_clean_number(text), base)
        except ValueError:
            pass
    number = parse_float(text)
    return int(number) if number is not None and number.is_integer() else None


def _clean_number(text: str) -> str:
    return text.strip().replace("\u2212", "-")  # a typographic minus

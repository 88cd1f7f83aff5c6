"""Finds the machine's fonts for characters that matplotlib's own font lacks, such as Chinese."""

import logging
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache


@cache
def families_for(characters: frozenset[str]) -> list[str]:
    """Register the installed fonts that have characters which the usual font lacks.

    Returns:
        The names of these fonts; none if the usual font is enough.
    """
    from matplotlib import font_manager

    usual = font_manager.findfont(font_manager.FontProperties(family=["sans-serif"]))
    missing = {ord(each) for each in characters if each.isprintable()}
    missing -= font_manager.get_font(usual).get_charmap().keys()
    families = []
    # Matplotlib's own list of fonts lacks those that were installed after its first use.
    for path in sorted(font_manager.findSystemFonts(), key=_preference) if missing else ():
        try:
            font = font_manager.get_font(path)
            found = {code for code in missing if font.get_char_index(code)}
            if found and font.scalable:  # matplotlib cannot draw the bitmaps of coloured emoji
                font_manager.fontManager.addfont(path)
                families.append(font.family_name)
                missing -= found
        except OSError, RuntimeError, ValueError:  # a broken file, or an unknown format
            continue
        if not missing:
            break
    return families


def _preference(path: str) -> tuple[bool, str]:
    """Order the files of fonts: those without serifs first, and the same in every call."""
    return "sans" not in path.lower(), path


@contextmanager
def without_font_warnings() -> Iterator[None]:
    """Hide matplotlib's warnings about missing characters and weights during the block.

    A page and an SVG file keep such text, and the reader's browser finds a font for it.
    """
    log = logging.getLogger("matplotlib.font_manager")
    level = log.level
    log.setLevel(logging.ERROR)
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", r"Glyph \d+ .* missing from|.* support .* natively")
            yield
    finally:
        log.setLevel(level)

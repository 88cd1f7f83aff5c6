"""Plots show names in any script, with the fonts that the machine has, and without warnings."""

import re

import pytest
from fontTools.fontBuilder import FontBuilder
from fontTools.pens.ttGlyphPen import TTGlyphPen
from matplotlib import font_manager

from p2pfl_torrent.runlog.page import fonts
from p2pfl_torrent.runlog.page.plotting import (
    Plot,
    label_rows,
    plot_style,
    render_page,
    to_png,
    to_svg_file,
)


def plot_of(name):
    return Plot("plot", name, "", lambda figure: label_rows(figure.add_subplot(), [name]))


@pytest.fixture
def installed(monkeypatch):
    """The files of the machine's fonts; none at first."""
    files = []
    monkeypatch.setattr(font_manager, "findSystemFonts", lambda: files)
    monkeypatch.setattr(font_manager.fontManager, "ttflist", [*font_manager.fontManager.ttflist])
    fonts.families_for.cache_clear()
    yield files
    fonts.families_for.cache_clear()


def write_font(path, character):
    """Write a font that has a triangle for one character."""
    pen = TTGlyphPen(None)
    pen.moveTo((0, 0))
    pen.lineTo((500, 800))
    pen.lineTo((1000, 0))
    pen.closePath()
    glyphs = {".notdef": TTGlyphPen(None).glyph(), "triangle": pen.glyph()}
    font = FontBuilder(1000, isTTF=True)
    font.setupGlyphOrder(list(glyphs))
    font.setupCharacterMap({ord(character): "triangle"})
    font.setupGlyf(glyphs)
    font.setupHorizontalMetrics(dict.fromkeys(glyphs, (1000, 0)))
    font.setupHorizontalHeader(ascent=800, descent=-200)
    font.setupNameTable({"familyName": "Triangle", "styleName": "Regular"})
    font.setupOS2()
    font.setupPost()
    font.save(path)
    return str(path)


@pytest.mark.parametrize("name", ["北京医院", "🏥 north", "अस्पताल"])
def test_a_name_without_a_font_gives_no_warning(installed, caplog, recwarn, name):
    with plot_style():
        to_png(plot_of(name))
        assert name in to_svg_file(plot_of(name)).decode()
    assert (caplog.messages, list(recwarn)) == ([], [])


def test_a_font_of_the_machine_draws_what_the_usual_font_lacks(installed, tmp_path, caplog):
    (tmp_path / "broken.ttf").write_bytes(b"no font")
    with plot_style():
        without = to_png(plot_of("北"))
        installed += [str(tmp_path / "broken.ttf"), write_font(tmp_path / "triangle.ttf", "北")]
        fonts.families_for.cache_clear()
        assert to_png(plot_of("北")) != without
        assert b"Triangle" in to_svg_file(plot_of("北"))
        assert b"Triangle" not in to_svg_file(plot_of("north"))
    assert not caplog.messages


def test_the_plots_of_a_page_have_the_font_of_the_page():
    with plot_style():
        page = render_page([plot_of("north")], lists={})
    assert set(re.findall(r'font-family: ([^;"]*)', page)) == {"var(--font)"}

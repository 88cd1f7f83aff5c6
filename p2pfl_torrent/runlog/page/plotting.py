"""Draws plots with matplotlib, as files or into a page whose style sheet sets their colours."""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from html import escape
from typing import TYPE_CHECKING, Any

import jinja2

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.extras import install_command
from p2pfl_torrent.runlog.page.fonts import families_for, without_font_warnings
from p2pfl_torrent.wording import size

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

NARROW, WIDE = 4.4, 10.4  # inches; a phone or one column of the page, and the page's full width
PNG_DPI = 180
MAX_ROW_LABELS = 24

# Each colour has one meaning. They also differ in lightness, for colour-blind readers and for
# printing in grey. DARK has their replacements for dark screens.
INK, QUIET, GRID, PAPER = "#1d242b", "#5d6873", "#dde2e7", "#fefefe"
MERGED, OWN, THIRD, WRONG = "#1b6aa8", "#d9822b", "#9fb3c4", "#b02a30"
WAITING = "#e9dfc4"
BLUES = ("#8fb6d9", "#5a8fc0", "#2b659a", "#0d3a61")
"""Colours for amounts, the least first."""

SERIES = (MERGED, OWN, "#2f8f6b", WRONG, "#8a5fb0", THIRD, "#7a5230")
"""Colours for the values of a varied name."""

DARK = {
    INK: "#e8ecf0", QUIET: "#a3aeb9", GRID: "#39424b", PAPER: "#1a2027",
    MERGED: "#63aee8", OWN: "#f2a65a", THIRD: "#5f7283", WRONG: "#ff8a86", WAITING: "#45412f",
    SERIES[2]: "#62c9a0", SERIES[4]: "#c3a0e6", SERIES[6]: "#b8926f",
    **dict(zip(BLUES, ("#4a7dab", "#74a7d4", "#a9cdee", "#e2effb"), strict=True)),
}  # fmt: skip
"""The colours for dark screens."""

STYLE: dict[Any, Any] = {
    "font.family": "sans-serif",
    "font.size": 9.0,
    "axes.edgecolor": GRID,
    "axes.facecolor": "none",
    "axes.grid": True,
    "axes.axisbelow": True,
    "axes.labelcolor": QUIET,
    "axes.labelsize": 9.0,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.spines.left": False,
    "figure.facecolor": "none",
    "figure.constrained_layout.use": True,
    "grid.color": GRID,
    "grid.linewidth": 0.7,
    "hatch.color": WRONG,
    "hatch.linewidth": 0.8,
    "legend.frameon": False,
    "legend.fontsize": 8.5,
    "legend.labelcolor": INK,
    "lines.solid_capstyle": "round",
    "svg.fonttype": "none",  # keep text as text: it is smaller, sharp and searchable
    "svg.hashsalt": "p2pfl-torrent",  # so that the same run gives the same file
    "text.color": INK,
    "text.parse_math": False,  # names may have a dollar sign
    "xtick.color": GRID,
    "ytick.color": GRID,
    "xtick.labelcolor": QUIET,
    "ytick.labelcolor": QUIET,
    "ytick.major.size": 0.0,
}


Box = tuple[float, float, float, float]
"""Left, right, lower and upper edge."""


class PlotsMissingError(P2PFLError):
    """Matplotlib is not installed."""


@dataclass(frozen=True, slots=True)
class Plot:
    """A plot that can be drawn in several formats.

    Attributes:
        name: name of its PNG file, without the ending.
        caption: a description of one or two sentences.
        draw: draws it into a figure.
        height: in inches.
        is_wide: whether it takes the page's full width.
    """

    name: str
    title: str
    caption: str
    draw: Callable[[Figure], None]
    height: float = 2.7
    is_wide: bool = False


def check_matplotlib() -> None:
    """Raise PlotsMissingError if matplotlib cannot be imported."""
    try:
        import matplotlib as mpl  # noqa: F401
    except ImportError as error:
        raise PlotsMissingError(
            f"Reports need matplotlib: install it with `{install_command('plots')}`."
        ) from error


@contextmanager
def plot_style() -> Iterator[None]:
    """Set matplotlib's options for the block; PlotsMissingError if it is not installed."""
    check_matplotlib()
    import matplotlib as mpl

    with mpl.rc_context(STYLE):
        yield


def render_page(plots: Sequence[Plot], **values: object) -> str:
    """Fill in ``page.html``, which escapes every text."""
    loader = jinja2.PackageLoader(__package__, "")
    templates = jinja2.Environment(loader=loader, autoescape=True)
    drawn = [(plot, _inline_svg(plot)) for plot in plots]
    return templates.get_template("page.html").render(plots=drawn, colours=DARK, **values)


def _inline_svg(plot: Plot) -> str:
    """Draw a plot as an SVG element, with the variables of ``page.css`` for its colours."""
    text = _save(plot, format="svg", metadata={"Date": None, "Creator": None}).decode()
    text = text[text.index("<svg") :]
    text = re.sub(r"<metadata>.*?</metadata>\s*", "", text, flags=re.DOTALL)
    text = re.sub(r' (?:width|height)="[\d.]+pt"', "", text, count=2)

    def adapt(tag: re.Match[str]) -> str:
        # Matplotlib's ids are unique only in one file, and the page has many.
        adapted = re.sub(r'( id="|url\(#|href="#)', rf"\g<1>{plot.name}-", tag[0])
        adapted = re.sub(r'font-family: [^;"]*', "font-family: var(--font)", adapted)
        return re.sub("|".join(DARK), lambda colour: f"var(--c{colour[0][1:]})", adapted)

    text = re.sub(
        r"<[^>]*(?:#|font| id=)[^>]*>", adapt, text
    )  # names between tags stay as they are
    return text.replace("<svg", f'<svg role="img" aria-label="{escape(plot.title)}"', 1).strip()


def to_svg_file(plot: Plot) -> bytes:
    """Draw a plot as an SVG file, without a title, as a paper needs it."""
    return _save(plot, format="svg", facecolor=PAPER, metadata={"Date": None, "Creator": None})


def to_png(plot: Plot) -> bytes:
    """Draw a plot with its title as a PNG picture."""
    return _save(plot, plot.title, format="png", dpi=PNG_DPI, facecolor=PAPER)


def _save(plot: Plot, title: str = "", **options: Any) -> bytes:
    import matplotlib as mpl
    from matplotlib.text import Text

    file = io.BytesIO()
    with without_font_warnings():
        figure = _draw(plot, title)
        text = "".join(each.get_text() for each in figure.findobj(Text))
        families = families_for(frozenset(each for each in text if not each.isascii()))
        with mpl.rc_context({"font.family": [STYLE["font.family"], *families]}):
            if families:  # a text takes its fonts when it is created
                figure = _draw(plot, title)
            figure.savefig(file, **options)
    return file.getvalue()


def _draw(plot: Plot, title: str) -> Figure:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(WIDE if plot.is_wide else NARROW, plot.height))
    plot.draw(figure)
    if title:
        figure.suptitle(title, x=0.01, ha="left", fontsize=11, fontweight="bold")
    return figure


def phase_styles(trains_alone: bool) -> list[tuple[str, str]]:
    """Return the name and colour of each part of a round. A legend leaves out empty names."""
    if trains_alone:
        return [("training", THIRD), *[("", OWN)] * 3, ("end of the round", OWN)]
    names = "training", "waiting", "exchange", "model download", "averaging"
    return list(zip(names, (THIRD, WAITING, MERGED, BLUES[-1], OWN), strict=True))


def draw_boxes(axes: Axes, found: Iterable[Box], **look: Any) -> None:
    """Draw boxes of the same style as one shape, which keeps the file small."""
    from matplotlib.patches import PathPatch
    from matplotlib.path import Path

    corners: list[tuple[float, float]] = []
    for left, right, low, high in found:
        corners += [(left, low), (right, low), (right, high), (left, high), (left, low)]
    codes = [Path.MOVETO, Path.LINETO, Path.LINETO, Path.LINETO, Path.CLOSEPOLY]
    if corners:
        axes.add_patch(PathPatch(Path(corners, codes * (len(corners) // 5)), **{"lw": 0, **look}))


def set_round_axis(axes: Axes, numbers: Sequence[int]) -> None:
    """Set up a horizontal axis for rounds, with whole numbers only."""
    from matplotlib.ticker import MaxNLocator

    axes.xaxis.set_major_locator(MaxNLocator(nbins=8, integer=True, min_n_ticks=1))
    axes.set_xlabel("round")
    axes.grid(axis="x", visible=False)
    if numbers:
        axes.set_xlim(numbers[0] - 0.5, numbers[-1] + 0.5)


def label_rows(axes: Axes, labels: Sequence[str]) -> None:
    """Set up rows from top to bottom, with labels if there are not too many."""
    if len(labels) <= MAX_ROW_LABELS:
        axes.set_yticks(range(len(labels)), labels)
    else:
        axes.set_yticks([])
        axes.set_ylabel(f"{len(labels)} peers")
    axes.set_ylim(len(labels) - 0.4, -0.6)
    axes.grid(axis="y", visible=False)


def add_legend(axes: Axes, columns: int = 3, **options: Any) -> None:
    """Add a legend above the plot, where it covers nothing."""
    axes.legend(
        loc="lower left", bbox_to_anchor=(-0.02, 1.0), ncols=columns, borderaxespad=0.0,
        columnspacing=1.2, **{"handlelength": 1.2, **options},
    )  # fmt: skip


def format_size_tick(value: float, position: object) -> str:
    """Format a number of bytes for an axis, without its sign."""
    return size(abs(value))

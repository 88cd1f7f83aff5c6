"""Creates plots with matplotlib: SVG whose colours the page can change, and PNG files."""

from __future__ import annotations

import io
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from html import escape
from typing import TYPE_CHECKING, Any

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.core.extras import install_command

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

NARROW, WIDE = 4.4, 10.4  # inches; a phone or one column of the page, and the page's full width
PNG_DPI = 180

# Each colour has one meaning. They also differ in lightness, for colour-blind readers and for
# printing in grey. DARK has their replacements for dark screens.
INK, QUIET, GRID, PAPER = "#1d242b", "#5d6873", "#dde2e7", "#fefefe"
MERGED, OWN, THIRD, WRONG = "#1b6aa8", "#d9822b", "#9fb3c4", "#b02a30"
WAITING = "#e9dfc4"
RANKS = ("#0d3a61", "#2b659a", "#5a8fc0", "#8fb6d9", "#c0d7ea", "#e4eef6")
"""Colours for importance, the most important first."""

SERIES = (MERGED, OWN, "#2f8f6b", WRONG, "#8a5fb0", THIRD, "#7a5230")
"""Colours for the values of a varied name."""

PHASES = (
    ("training", THIRD),
    ("waiting", WAITING),
    ("exchange", MERGED),
    ("model download", RANKS[0]),
    ("averaging", OWN),
)
"""The parts of a round, as in ``PeerRound.phase_times``, with their colours."""

SOLO_PHASES = (("training", THIRD), ("", OWN), ("", OWN), ("", OWN), ("end of the round", OWN))
"""The same for peers that train alone. Parts without a name are left out of the legend."""

DARK = {
    INK: "#e8ecf0", QUIET: "#a3aeb9", GRID: "#39424b", PAPER: "#1a2027",
    MERGED: "#63aee8", OWN: "#f2a65a", THIRD: "#5f7283", WRONG: "#ff8a86", WAITING: "#45412f",
    SERIES[2]: "#62c9a0", SERIES[4]: "#c3a0e6", SERIES[6]: "#b8926f",
    **dict(zip(RANKS, ("#e2effb", "#a9cdee", "#74a7d4", "#4a7dab", "#315678", "#243a4f"),
               strict=True)),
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
    """A plot that can be drawn at different widths.

    Attributes:
        name: name of its PNG file, without the ending.
        caption: a description of one or two sentences.
        draw: draws it into a figure.
        height: height in inches at the narrow width.
        wide_height: height in inches at the page's full width; None if it is always narrow.
    """

    name: str
    title: str
    caption: str
    draw: Callable[[Figure], None]
    height: float = 2.7
    wide_height: float | None = None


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


def to_svg(plot: Plot, width: float = NARROW) -> str:
    """Draw a plot as an SVG element for HTML; its style sheet must include ``variables``."""
    figure = _figure(plot, width)
    file = io.StringIO()
    figure.savefig(file, format="svg", metadata={"Date": None, "Creator": None})
    text = file.getvalue()
    text = text[text.index("<svg") :]
    text = re.sub(r"<metadata>.*?</metadata>\s*", "", text, flags=re.DOTALL)
    text = re.sub(r' (?:width|height)="[\d.]+pt"', "", text, count=2)
    # Matplotlib's ids are unique only in one file, and the page has many.
    mark = f"{plot.name}-{'wide' if width == WIDE else 'narrow'}-"
    text = re.sub(r'( id="|url\(#|href="#)', rf"\g<1>{mark}", text)
    text = re.sub(r"font: ([\w. ]*px) '[^\"]*?sans-serif", r"font: \1 var(--font)", text)
    text = re.sub("|".join(DARK), lambda found: f"var({variable(found[0])})", text)
    label = f' role="img" aria-label="{escape(plot.title)}"'
    return text.replace("<svg", f"<svg{label}", 1).strip()


def to_svg_file(plot: Plot) -> bytes:
    """Draw a plot as an SVG file, without a title, as a paper needs it."""
    file, metadata = io.BytesIO(), {"Date": None, "Creator": None}
    _figure(plot, NARROW).savefig(file, format="svg", facecolor=PAPER, metadata=metadata)
    return file.getvalue()


def to_png(plot: Plot) -> bytes:
    """Draw a plot with its title as a PNG picture."""
    figure = _figure(plot, NARROW if plot.wide_height is None else WIDE)
    figure.suptitle(plot.title, x=0.01, ha="left", fontsize=11, fontweight="bold")
    file = io.BytesIO()
    figure.savefig(file, format="png", dpi=PNG_DPI, facecolor=PAPER, metadata={"Software": None})
    return file.getvalue()


def variable(colour: str) -> str:
    """Return the CSS variable of a colour."""
    return f"--c{colour[1:]}"


def variables(colours: Mapping[str, str]) -> str:
    """Return CSS declarations of the colours' variables with the given values."""
    return "".join(f"{variable(name)}:{value};" for name, value in colours.items())


def _figure(plot: Plot, width: float) -> Figure:
    from matplotlib.figure import Figure

    height = plot.wide_height if plot.wide_height is not None and width == WIDE else plot.height
    figure = Figure(figsize=(width, height))
    plot.draw(figure)
    return figure


def draw_boxes(axes: Axes, found: Iterable[Box], **look: Any) -> None:
    """Draw boxes of the same style as one shape, which keeps the file small."""
    from matplotlib.patches import PathPatch
    from matplotlib.path import Path

    corners: list[tuple[float, float]] = []
    for left, right, low, high in found:
        corners += [(left, low), (right, low), (right, high), (left, high), (left, low)]
    codes = [Path.MOVETO, Path.LINETO, Path.LINETO, Path.LINETO, Path.CLOSEPOLY]
    if corners:
        axes.add_patch(PathPatch(Path(corners, codes * (len(corners) // 5)), lw=0, **look))


def set_round_axis(axes: Axes, numbers: Sequence[int]) -> None:
    """Set up a horizontal axis for rounds, with whole numbers only."""
    from matplotlib.ticker import MaxNLocator

    axes.xaxis.set_major_locator(MaxNLocator(nbins=8, integer=True, min_n_ticks=1))
    axes.set_xlabel("round")
    axes.grid(axis="x", visible=False)
    if numbers:
        axes.set_xlim(numbers[0] - 0.5, numbers[-1] + 0.5)


def set_log_axis(axes: Axes, name: Callable[[float, object], str]) -> None:
    """Set up a logarithmic horizontal axis, with about five labels for any range."""
    from matplotlib.ticker import LogLocator, MaxNLocator, NullLocator

    axes.set_xscale("log")
    low, high = axes.get_xlim()
    decades = math.log10(high / low)
    steps = (1.0,) if decades > 2 else (1.0, 2.0, 5.0) if decades > 1 else (1.0, 2.0, 3.0, 5.0)
    axes.xaxis.set_major_locator(
        LogLocator(subs=steps, numticks=7) if decades > 0.6 else MaxNLocator(nbins=4)
    )
    axes.xaxis.set_minor_locator(NullLocator())
    axes.xaxis.set_major_formatter(name)


def add_legend(axes: Axes, columns: int = 3, **options: Any) -> None:
    """Add a legend above the plot, where it covers nothing."""
    axes.legend(
        loc="lower left", bbox_to_anchor=(-0.02, 1.0), ncols=columns, borderaxespad=0.0,
        columnspacing=1.2, **{"handlelength": 1.2, **options},
    )  # fmt: skip


def format_bytes(value: float, _: object = None) -> str:
    """Format a number of bytes for an axis; the sign is left out."""
    for unit in ("B", "kB", "MB", "GB"):
        if abs(value) < 1000:
            return f"{abs(value):.3g} {unit}"
        value /= 1000
    return f"{abs(value):.3g} TB"


def format_bit_rate(value: float, _: object = None) -> str:
    """Format a rate in bit/s."""
    for unit in ("bit/s", "kbit/s", "Mbit/s"):
        if value < 1000:
            return f"{value:.3g} {unit}"
        value /= 1000
    return f"{value:.3g} Gbit/s"

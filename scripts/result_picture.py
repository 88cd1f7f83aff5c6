"""Draws the README's picture, ``docs/pictures/result.svg``, from the recorded runs.

python -m scripts.result_picture
"""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

from benchmarks.learning.pooled.pooled_experiments import (
    ALONE,
    MAIN_TASKS,
    POOLED,
    RECOMMENDED,
    SEEDS,
)
from benchmarks.learning.pooled.score_tables import VIEWS, Runs, read
from benchmarks.learning.pooled.site_training import Method

DOCS = Path(__file__).resolve().parent.parent / "docs"
PICTURE = DOCS / "pictures" / "result.svg"

LIGHT = "#a8b1ba"
DARK = "#57606a"
BLUE = "#0969da"


@dataclass(frozen=True, slots=True)
class Bar:
    """The mean score of a method over the tasks; ``view`` is a key of ``VIEWS``."""

    label: str
    method: Method
    colour: str
    view: str = ""


# The choice of runs, and the words that describe them.
SEED = SEEDS[0]  # the only seed with which every method has run on every task
PANELS = {
    "On all sites' data": (
        Bar("A site alone", ALONE, LIGHT, "on all tests"),
        Bar("Swarm, as we advise", RECOMMENDED, BLUE),
        Bar("All data in one place", POOLED, DARK),
    ),
    "On a site's own data": (
        Bar("A site alone", ALONE, LIGHT),
        Bar("Swarm, as we advise", RECOMMENDED, BLUE),
        Bar("The same, then tuned", RECOMMENDED, BLUE, "tuned"),
    ),
}
NOTES = (
    f"Accuracy in percent: mean of {len(MAIN_TASKS)} small tasks with unlike sites, one run each.",
    f"The swarm has {RECOMMENDED.least_rounds} rounds and corrects BatchNorm.",
    "All models take the same number of steps; tuning adds one epoch at the site.",
)

# In pixels. The labels have room for DejaVu Sans, the widest of the usual fonts.
WIDTH = 760
MARGIN = 20
BARS_LEFT = 230
ROW = 30
NOTE_ROW = 20
PIXELS_PER_POINT = 6.8


def svg() -> str:
    """Return the picture. It has a background of its own, so that it is legible on dark pages."""
    runs = read(DOCS / "results" / "pooled" / "runs.jsonl")
    body = []
    y = ROW  # the baseline of the next text
    for title, bars in PANELS.items():
        body.append(f'<text x="{MARGIN}" y="{y}" font-size="17" font-weight="bold">{title}</text>')
        for bar in bars:
            y += ROW
            body.extend(_draw_bar(bar, runs, y))
        y += 2 * MARGIN
    for note in NOTES:
        body.append(f'<text x="{MARGIN}" y="{y}" font-size="14" fill="{DARK}">{note}</text>')
        y += NOTE_ROW
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{y}"',
        f' viewBox="0 0 {WIDTH} {y}"',
        ' font-family="Helvetica, Arial, sans-serif" font-size="15" fill="#1f2328">',
        f'<rect x="0.5" y="0.5" width="{WIDTH - 1}" height="{y - 1}" rx="6"',
        ' fill="#fff" stroke="#d0d7de"/>',
        *body,
        "</svg>\n",
    ]
    return "\n".join(lines)


def _draw_bar(bar: Bar, runs: Runs, y: int) -> Iterator[str]:
    mean = fmean(VIEWS[bar.view](runs[SEED, task, str(bar.method)]) for task in MAIN_TASKS)
    width = round(mean * PIXELS_PER_POINT)
    yield f'<text x="{MARGIN}" y="{y}">{bar.label}</text>'
    yield f'<rect x="{BARS_LEFT}" y="{y - 17}" width="{width}" height="24" fill="{bar.colour}"/>'
    yield f'<text x="{BARS_LEFT + width + 6}" y="{y}">{mean:.1f}</text>'


if __name__ == "__main__":
    PICTURE.write_text(svg(), encoding="utf-8")

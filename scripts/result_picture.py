"""Draws the README's picture, ``docs/pictures/result.svg``, from the recorded runs.

python -m scripts.result_picture
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from statistics import fmean

from benchmarks.learning.pooled.pooled_experiments import (
    ALONE,
    MAIN_TASKS,
    PLAIN,
    POOLED,
    RECOMMENDED,
    SEEDS,
)
from benchmarks.learning.pooled.score_tables import VIEWS, read

DOCS = Path(__file__).resolve().parent.parent / "docs"
PICTURE = DOCS / "pictures" / "result.svg"

SEED = SEEDS[0]
"""The only seed with which every method has run on every task."""

BARS = (
    ("Each site alone", ALONE, "#a8b1ba"),
    ("Plain averaging", PLAIN, "#a8b1ba"),
    ("p2pfl_torrent, corrected", RECOMMENDED, "#0969da"),
    ("All data pooled", POOLED, "#57606a"),
)
PANELS = (
    ("Tested on all sites' data", "on all tests", 230),
    ("Tested on the site's own data", "", 510),
)
"""Title, view of the runs alone, and left edge. A common model has the same mean in both."""

PIXELS_PER_POINT = 3.2


def svg() -> str:
    """Return the picture. It has a background of its own, so that it is legible on dark pages."""
    title = f"Accuracy in percent: mean of {len(MAIN_TASKS)} small tasks with unlike sites"
    note = f"Every site takes as many steps as the pooled run. One run for each task (seed {SEED})."
    lines = [
        '<svg xmlns="http://www.w3.org/2000/svg" width="790" height="256" viewBox="0 0 790 256"',
        ' font-family="Helvetica, Arial, sans-serif" font-size="15" fill="#1f2328">',
        '<rect x="0.5" y="0.5" width="789" height="255" rx="6" fill="#fff" stroke="#d0d7de"/>',
        f'<text x="20" y="32" font-size="17" font-weight="bold">{title}</text>',
        *(f'<text x="{left}" y="68">{heading}</text>' for heading, _, left in PANELS),
        *_bars(),
        f'<text x="20" y="236" font-size="14" fill="#57606a">{note}</text>',
        "</svg>\n",
    ]
    return "\n".join(lines)


def _bars() -> Iterator[str]:
    runs = read(DOCS / "results" / "pooled" / "runs.jsonl")
    for row, (label, method, colour) in enumerate(BARS):
        weight = "bold" if method == RECOMMENDED else "normal"
        yield f'<g transform="translate(0 {82 + 32 * row})" font-weight="{weight}">'
        yield f'<text x="20" y="17">{label}</text>'
        for _, view, left in PANELS:
            score = VIEWS[view if method == ALONE else ""]
            mean = fmean(score(runs[SEED, task, str(method)]) for task in MAIN_TASKS)
            width = round(mean * PIXELS_PER_POINT)
            yield f'<rect x="{left}" width="{width}" height="24" fill="{colour}"/>'
            yield f'<text x="{left + width + 6}" y="17">{mean:.1f}</text>'
        yield "</g>"


if __name__ == "__main__":
    PICTURE.write_text(svg(), encoding="utf-8")

"""Draws the README's picture, ``docs/pictures/result.svg``, from the recorded runs.

python -m scripts.result_picture
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from statistics import fmean

from benchmarks.learning.pooled.pooled_experiments import (
    ALONE,
    CORRECTED_POOLED_STEPS,
    MAIN_TASKS,
    PLAIN,
    POOLED,
    SEEDS,
)
from benchmarks.learning.pooled.score_tables import VIEWS, read

DOCS = Path(__file__).resolve().parent.parent / "docs"
PICTURE = DOCS / "pictures" / "result.svg"

SEED = SEEDS[0]
"""The only seed with which every method has run on every task."""

BARS = (
    ("A site alone, on all sites' tests", ALONE, "on all tests", "#a8b1ba"),
    ("Plain averaging", PLAIN, "", "#a8b1ba"),
    ("Drift and BatchNorm corrected", CORRECTED_POOLED_STEPS, "", "#0969da"),
    ("All data pooled in one place", POOLED, "", "#57606a"),
    ("A site alone, on its own tests only", ALONE, "", "#a8b1ba"),
)
"""Label, method, key of ``VIEWS``, and colour."""

LEFT = 280
PIXELS_PER_POINT = 6.8


def svg() -> str:
    """Return the picture. It has a background of its own, so that it is legible on dark pages."""
    title = f"Accuracy in percent: mean of {len(MAIN_TASKS)} small tasks with unlike sites"
    note = f"Every model trains for the same number of steps. One run for each task (seed {SEED})."
    lines = [
        '<svg xmlns="http://www.w3.org/2000/svg" width="790" height="256" viewBox="0 0 790 256"',
        ' font-family="Helvetica, Arial, sans-serif" font-size="15" fill="#1f2328">',
        '<rect x="0.5" y="0.5" width="789" height="255" rx="6" fill="#fff" stroke="#d0d7de"/>',
        f'<text x="20" y="32" font-size="17" font-weight="bold">{title}</text>',
        *_bars(),
        f'<text x="20" y="236" font-size="14" fill="#57606a">{note}</text>',
        "</svg>\n",
    ]
    return "\n".join(lines)


def _bars() -> Iterator[str]:
    runs = read(DOCS / "results" / "pooled" / "runs.jsonl")
    for row, (label, method, view, colour) in enumerate(BARS):
        weight = "bold" if method == CORRECTED_POOLED_STEPS else "normal"
        yield f'<g transform="translate(0 {54 + 32 * row})" font-weight="{weight}">'
        yield f'<text x="20" y="17">{label}</text>'
        mean = fmean(VIEWS[view](runs[SEED, task, str(method)]) for task in MAIN_TASKS)
        width = round(mean * PIXELS_PER_POINT)
        yield f'<rect x="{LEFT}" width="{width}" height="24" fill="{colour}"/>'
        yield f'<text x="{LEFT + width + 6}" y="17">{mean:.1f}</text>'
        yield "</g>"


if __name__ == "__main__":
    PICTURE.write_text(svg(), encoding="utf-8")

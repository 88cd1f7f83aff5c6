"""Summarises the runs of an experiment, as a table and as a plot."""

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

from benchmarks.learning.experiment_run import Condition, RunResult
from benchmarks.learning.experiments import Experiment
from benchmarks.learning.tasks import TARGETS

EARLY = 10  # round after which an early accuracy is reported
LAST = 3  # rounds at the end whose scores are averaged, because single rounds scatter


def rounds_to(accuracy: Sequence[float], target: float) -> float:
    """Return after how many rounds the accuracy reaches a target, interpolated between two rounds.

    Return infinity if it never does.
    """
    before = 0.0
    for number, value in enumerate(accuracy):
        if value >= target:
            part = (target - before) / (value - before) if value > before else 1.0
            return number + part if number else 1.0
        before = value
    return math.inf


def seconds_to(row: RunResult, target: float) -> float:
    """Return the time until half of the peers had merged a round that reaches the target."""
    for value, seconds in zip(row.accuracy, row.seconds, strict=True):
        if value >= target:
            return seconds
    return math.inf


def summary(rows: Sequence[RunResult], experiment: Experiment) -> list[dict[str, Any]]:
    """Return the means over the seeds of each condition, and comparisons with its baseline."""
    lines = []
    for condition in experiment.conditions:
        mine = _of(rows, condition)
        if not mine:
            continue
        base = _of(rows, _baseline(experiment, condition))
        target = TARGETS[condition.task]
        final = [row.accuracy[-1] for row in mine]
        early = min(EARLY, condition.rounds) - 1
        reached = fmean(rounds_to(row.accuracy, target) for row in mine)
        line: dict[str, Any] = {name: getattr(condition, name) for name in experiment.varied}
        line |= {
            "seeds": len(mine),
            "rounds_to_target": reached,
            "seconds_to_target": fmean(seconds_to(row, target) for row in mine),
            "accuracy_early": fmean(row.accuracy[early] for row in mine),
            "accuracy_final": fmean(final),
            "accuracy_final_deviation": stdev(final) if len(final) > 1 else 0.0,
            "completeness": fmean(fmean(row.completeness) for row in mine),
            "bytes": fmean(row.payload_bytes for row in mine),
            "models_final": fmean(row.models[-1] for row in mine),
        }
        if experiment.is_detailed:
            line |= _details(mine, base)
        if base:
            others = fmean(rounds_to(row.accuracy, target) for row in base)
            line["speed_up"] = others / reached
            line["early_points"] = 100 * (
                line["accuracy_early"] - fmean(row.accuracy[early] for row in base)
            )
            line["final_points"] = 100 * (
                line["accuracy_final"] - fmean(row.accuracy[-1] for row in base)
            )
        lines.append({name: _finite(value) for name, value in line.items()})
    return lines


def _details(rows: Sequence[RunResult], base: Sequence[RunResult]) -> dict[str, float]:
    """Return the scores of the last rounds, the depths, and the rounds to the baseline's accuracy.

    That accuracy is the one after two thirds of the rounds with the same seed, so that a slower run
    can still reach it.
    """
    targets = {row.seed: row.accuracy[(2 * len(row.accuracy) - 1) // 3] for row in base}
    reached = [rounds_to(row.accuracy, targets.get(row.seed, math.inf)) for row in rows]
    return {
        "accuracy_last": fmean(fmean(row.accuracy[-LAST:]) for row in rows),
        "loss_last": fmean(fmean(row.loss[-LAST:] or [math.nan]) for row in rows),
        "rare_last": fmean(fmean(row.rare_accuracy[-LAST:] or [math.nan]) for row in rows),
        "depth_least": fmean(min(row.depths, default=1.0) for row in rows),
        "depth_most": fmean(max(row.depths, default=1.0) for row in rows),
        "rounds_to_baseline": fmean(reached),
    }


def _finite(value: object) -> object:
    """Replace infinity and NaN, which JSON does not have, by None."""
    return None if isinstance(value, float) and not math.isfinite(value) else value


def table(lines: Sequence[dict[str, Any]], experiment: Experiment) -> list[str]:
    """Return the summary as a Markdown table."""
    if not lines:
        return ["no runs"]
    head = f"| {' | '.join(lines[0])} |"
    rows = [f"| {' | '.join(_shown(value) for value in line.values())} |" for line in lines]
    return [head, "|" + " --- |" * len(lines[0]), *rows]


def _of(rows: Sequence[RunResult], condition: Condition) -> list[RunResult]:
    return [row for row in rows if row.condition == condition]


def _baseline(experiment: Experiment, condition: Condition) -> Condition:
    changes = {name: getattr(condition, name) for name in experiment.within}
    return replace(experiment.baseline, **changes)


def _shown(value: object) -> str:
    if value is None:
        return "-"
    if isinstance(value, float):
        return f"{value:.0f}" if abs(value) >= 1000 else f"{value:.3f}".rstrip("0").rstrip(".")
    return str(value)


def draw(rows: Sequence[RunResult], experiment: Experiment, path: Path) -> None:
    """Draw the accuracy by round, with a panel for each group of conditions. Needs matplotlib.

    The file name's extension determines the type of the image.
    """
    from matplotlib import colormaps
    from matplotlib.figure import Figure

    groups: dict[tuple[object, ...], list[Condition]] = {}
    for condition in experiment.conditions:
        key = tuple(getattr(condition, name) for name in experiment.within)
        groups.setdefault(key, []).append(condition)
    width = len(groups)
    figure = Figure(figsize=(1.5 + 4.5 * width, 6.5))
    axes = figure.subplots(1, width, squeeze=False)
    inner = [name for name in experiment.varied if name not in experiment.within]
    colours = colormaps["tab20"]
    for axis, (key, conditions) in zip(axes[0], groups.items(), strict=True):
        for number, condition in enumerate(conditions):
            runs = [row.accuracy for row in rows if row.condition == condition]
            if runs:
                label = ", ".join(str(getattr(condition, name)) for name in inner)
                curve = [fmean(values) for values in zip(*runs, strict=True)]
                style = "-" if number % 2 == 0 else "--"  # so that neighbours also differ in print
                axis.plot(
                    range(1, len(curve) + 1), curve, style, label=label, color=colours(number % 20)
                )
        axis.set_title(
            ", ".join(f"{name} {value}" for name, value in zip(experiment.within, key, strict=True))
        )
        axis.set_xlabel("round")
        axis.grid(alpha=0.3)
        axis.legend(fontsize=6, loc="lower right", title=", ".join(inner), title_fontsize=6)
    axes[0][0].set_ylabel("accuracy, mean over peers and seeds")
    figure.tight_layout()
    figure.savefig(path, dpi=110)

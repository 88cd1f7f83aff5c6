"""The numbers of a comparison: as a table of results, and as CSV files."""

from __future__ import annotations

import csv
import io
import math
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import astuple

from p2pfl_torrent.core.user_input import parse_float
from p2pfl_torrent.runlog.page.comparison import (
    ALL_BYTES,
    BYTES,
    COMPLETENESS,
    ROUND,
    SECONDS,
    Comparison,
    Spread,
    extreme_names,
)
from p2pfl_torrent.runlog.page.plotting import format_bytes
from p2pfl_torrent.runlog.page.site_scores import OTHER, SiteScore, describe_test_data, site_tables
from p2pfl_torrent.runlog.page.targets import COSTS, Target
from p2pfl_torrent.wording import mean, number, printable, score_title

MONTHS = "jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec"
CONVERTED = re.compile(rf"[\W\d].*|true|false|({MONTHS})[a-z]*[-/. ]*\d[-/. \d]*", re.IGNORECASE)
"""Texts that a spreadsheet may take for a formula, a number, a truth value or a date."""

NOT_REACHED = "not reached"

Table = tuple[str, list[str], list[list[str]], str]
"""A title, heads, rows and a caption."""


def result_table(comparison: Comparison) -> tuple[list[str], list[list[str]]]:
    """Return the heads and rows of each variant's mean and standard deviation at its end."""
    names = [*comparison.scores, SECONDS, comparison.traffic]
    rows = [
        [
            printable(variant.label),
            str(len(variant.runs)),
            *(_cell(name, variant.at_end(name)) for name in names),
        ]
        for variant in comparison.variants
    ]
    return ["variant", "runs", *map(printable, names)], rows


def target_tables(comparison: Comparison, targets: Sequence[Target]) -> Iterator[Table]:
    """Yield for each target what the variants needed to reach it."""
    caption = (
        "Until the end of the first round with that score: mean ± standard deviation of the runs "
        "that reached it."
    )
    for target in targets:
        rows = []
        for variant in comparison.variants:
            reached = [costs for run in variant.runs if (costs := target.costs(run))]
            cells = [
                _cell(name, Spread.of([costs[name] for costs in reached]))
                if reached
                else NOT_REACHED
                for name in (ROUND, SECONDS, comparison.traffic)
            ]
            rows.append(
                [printable(variant.label), f"{len(reached)} of {len(variant.runs)}", *cells]
            )
        heads = ["variant", "runs", "rounds", SECONDS, comparison.traffic]
        yield f"To {target}", heads, rows, caption


def tables_of_extremes(comparison: Comparison) -> Iterator[Table]:
    """Yield each score's worst, mean and best peer, if peers keep models of their own."""
    caption = "After the last round, in the runs whose peers keep models of their own."
    for score in comparison.scores:
        worst, best = extreme_names(score)
        rows = [
            [
                printable(each.label),
                *(_cell(name, each.at_end(name)) for name in (worst, score, best)),
            ]
            for each in comparison.variants
            if each.at_end(worst)
        ]
        if rows:
            heads = [name.removeprefix(f"{score} of the ") for name in (worst, "mean", best)]
            yield (
                f"{score_title(printable(score))} of the peers",
                ["variant", *heads],
                rows,
                caption,
            )


def completeness_tables(comparison: Comparison) -> Iterator[Table]:
    """Yield a table of the share of the bytes that arrived, unless all did in all variants."""
    shares = {
        variant.label: share
        for variant in comparison.variants
        if not variant.runs[0].is_baseline
        and (share := mean(run.arrived for run in variant.runs)) is not None
    }
    if any(share < 1 for share in shares.values()):
        rows = [[printable(label), f"{100 * share:.1f} %"] for label, share in shares.items()]
        caption = "Of the updates that a merge should have had: mean over peers, rounds and runs."
        yield "What arrived in time", ["variant", COMPLETENESS], rows, caption


def tables_by_site(comparison: Comparison) -> Iterator[Table]:
    """Yield the title, heads, rows and caption of each score's table."""
    labels = [variant.label for variant in comparison.variants]
    for name, table in site_tables(comparison).items():
        rows = [
            [printable(site), *(_site_cell(name, row.get(label)) for label in labels)]
            for site, row in table.items()
        ]
        title = f"{score_title(printable(name))} by site"
        yield title, ["site", *map(printable, labels)], rows, describe_test_data(name, table)


def _site_cell(name: str, score: SiteScore | None) -> str:
    text = _cell(name, score.spread if score else None)
    return f"{text} *" if score and score.test_data == OTHER else text


def csv_files(comparison: Comparison, targets: Sequence[Target] = ()) -> dict[str, bytes]:
    """Return files with each round of each run, the spread over the runs, and the sites' scores.

    With targets, a further file has what each run needed to reach them.
    """
    names = [SECONDS, BYTES, *comparison.scores, *comparison.extremes, COMPLETENESS, ALL_BYTES]
    rounds = (
        [variant.label, run.name, run.seed, round, *map(values.get, names)]
        for variant in comparison.variants
        for run in variant.runs
        for round, values in run.rounds.items()
    )
    spreads = (
        [variant.label, name, round, *astuple(spread)]
        for variant in comparison.variants
        for name in names
        for round, spread in variant.by_round(name).items()
    )
    sites = (
        [label, name, site, *astuple(score.spread), score.test_data]
        for name, table in site_tables(comparison).items()
        for site, row in table.items()
        for label, score in row.items()
    )
    heads = ["runs", "mean", "std", "min", "max"]
    tables: dict[str, tuple[list[str], Iterable[Sequence[object]]]] = {
        "runs.csv": (["variant", "run", "seed", "round", *names], rounds),
        "spread.csv": (["variant", "value", "round", *heads], spreads),
        "sites.csv": (["variant", "value", "site", *heads, "test data"], sites),
    }
    if targets:
        costs = (
            [
                variant.label,
                run.name,
                run.seed,
                str(target),
                *map((target.costs(run) or {}).get, COSTS),
            ]
            for target in targets
            for variant in comparison.variants
            for run in variant.runs
        )
        tables["targets.csv"] = (["variant", "run", "seed", "target", *COSTS], costs)
    return {file: _csv(*_with_varied(comparison, *table)) for file, table in tables.items()}


def _with_varied(
    comparison: Comparison, heads: Sequence[str], rows: Iterable[Sequence[object]]
) -> tuple[list[str], Iterable[Sequence[object]]]:
    """Append a column for each varied name to rows that begin with a variant's label."""
    names = dict.fromkeys(name for run in comparison.runs for name in run.varied)
    cells: dict[object, list[object]] = {
        variant.label: [_as_number(variant.runs[0].varied.get(name, "")) for name in names]
        for variant in comparison.variants
    }
    further = [f"varied {name}" if name in heads else name for name in names]
    return [*heads, *further], ([*row, *cells[row[0]]] for row in rows)


def _as_number(text: str) -> float | str:
    """Return the number that a text stands for, or else the text."""
    value = parse_float(text)
    if value is None or not math.isfinite(value):
        return text
    return int(text) if text.isdecimal() else value


def _cell(name: str, spread: Spread | None) -> str:
    if spread is None:
        return "-"
    values = [spread.mean] if spread.deviation is None else [spread.mean, spread.deviation]
    if name in (BYTES, ALL_BYTES):
        return " ± ".join(map(format_bytes, values))
    return " ± ".join(
        f"{value:.1f}" if name in (ROUND, SECONDS) else number(value) for value in values
    )


def _csv(heads: Sequence[str], rows: Iterable[Sequence[object]]) -> bytes:
    file = io.StringIO()
    writer = csv.writer(file, quoting=csv.QUOTE_NONNUMERIC)  # some spreadsheets split at semicolons
    for row in (heads, *rows):
        writer.writerow(_as_text(cell) if isinstance(cell, str) else cell for cell in row)
    text = file.getvalue()
    return text.encode("utf-8" if text.isascii() else "utf-8-sig")  # Excel needs the mark


def _as_text(name: str) -> str:
    name = printable(name)
    return f"'{name}" if CONVERTED.fullmatch(name) else name

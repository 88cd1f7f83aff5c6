"""The numbers of a comparison: as a table of results, and as CSV files."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import astuple

from p2pfl_torrent.report.comparison import BYTES, SECONDS, Comparison, Spread
from p2pfl_torrent.report.plotting import format_bytes
from p2pfl_torrent.report.site_scores import OTHER, SiteScore, describe_test_data, site_tables
from p2pfl_torrent.wording import number, printable, score_title

MONTHS = "jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec"
CONVERTED = re.compile(rf"[\W\d].*|true|false|({MONTHS})[a-z]*[-/. ]*\d[-/. \d]*", re.IGNORECASE)
"""Texts that a spreadsheet may take for a formula, a number, a truth value or a date."""


def result_table(comparison: Comparison) -> tuple[list[str], list[list[str]]]:
    """Return the heads and rows of each variant's mean and standard deviation at its end."""
    names = [*comparison.scores, SECONDS, BYTES]
    rows = [
        [
            printable(variant.label),
            str(len(variant.runs)),
            *(_cell(name, variant.at_end(name)) for name in names),
        ]
        for variant in comparison.variants
    ]
    return ["variant", "runs", *map(printable, names)], rows


def tables_by_site(comparison: Comparison) -> Iterator[tuple[str, list[str], list[list[str]], str]]:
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


def csv_files(comparison: Comparison) -> dict[str, bytes]:
    """Return files with each round of each run, the spread over the runs, and the sites' scores."""
    names = [SECONDS, BYTES, *comparison.scores]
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
    return {
        "runs.csv": _csv(["variant", "run", "seed", "round", *names], rounds),
        "spread.csv": _csv(["variant", "value", "round", *heads], spreads),
        "sites.csv": _csv(["variant", "value", "site", *heads, "test data"], sites),
    }


def _cell(name: str, spread: Spread | None) -> str:
    if spread is None:
        return "-"
    values = [spread.mean] if spread.deviation is None else [spread.mean, spread.deviation]
    if name == BYTES:
        return " ± ".join(map(format_bytes, values))
    return " ± ".join(f"{value:.1f}" if name == SECONDS else number(value) for value in values)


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

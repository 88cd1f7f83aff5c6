"""The numbers of a comparison: as a table of results, and as CSV files."""

import csv
import io
import math
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import astuple, replace

from p2pfl_torrent import wording
from p2pfl_torrent.core.parsing.user_input import parse_float
from p2pfl_torrent.runlog.comparison.site_scores import (
    OTHER,
    SiteScore,
    describe_test_data,
    site_tables,
)
from p2pfl_torrent.runlog.comparison.targets import COSTS, Target
from p2pfl_torrent.runlog.comparison.variants import (
    ALL_BYTES,
    BYTES,
    COMPLETENESS,
    ROUND,
    SECONDS,
    Comparison,
    Spread,
    extreme_names,
)
from p2pfl_torrent.runlog.history.tables import Table
from p2pfl_torrent.wording import mean, number, printable, score_title

MONTHS = "jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec"
CONVERTED = re.compile(rf"[\W\d].*|true|false|({MONTHS})[a-z]*[-/. ]*\d[-/. \d]*", re.IGNORECASE)
"""Texts that a spreadsheet may take for a formula, a number, a truth value or a date."""

NOT_REACHED = "not reached"


def comparison_tables(comparison: Comparison, targets: Sequence[Target] = ()) -> list[Table]:
    """Return all tables that have rows, the results first."""
    tables = (
        result_table(comparison),
        paired_table(comparison),
        *tables_by_site(comparison),
        completeness_table(comparison),
        *tables_of_extremes(comparison),
        *(target_table(comparison, target) for target in targets),
    )
    return [table for table in tables if table.rows]


def result_table(comparison: Comparison) -> Table:
    """Return each variant's mean and standard deviation at its end."""
    names = [*comparison.scores, SECONDS, comparison.traffic]
    rows = [
        [printable(each.label), str(len(each.runs)), *(_cell(n, each.at_end(n)) for n in names)]
        for each in comparison.variants
    ]
    title = "The final models: mean ± standard deviation"
    caption = (
        "A run's score is the mean of its peers, and its seconds end when the median peer has its "
        "final model. Bytes are the sum of all peers."
    )
    return Table(title, ["variant", "runs", *map(printable, names)], rows, caption)


def paired_table(comparison: Comparison) -> Table:
    """Return the differences between the results of variants that have seeds in common."""
    names = [*comparison.scores, SECONDS, comparison.traffic]
    rows = []
    for variant, base in comparison.pairs:
        if seeds := len(variant.minus(base, SECONDS)):
            cells = (_difference(name, variant.minus(base, name)) for name in names)
            rows.append([printable(variant.label), printable(base.label), str(seeds), *cells])
    caption = (
        "Mean ± standard deviation of the differences between runs with the same seed. In "
        "parentheses: in how many seeds the difference has the sign of its mean."
    )
    heads = ["variant", "minus", "seeds", *map(printable, names)]
    return Table("Differences, paired by seed", heads, rows, caption)


def _difference(name: str, differences: Sequence[float]) -> str:
    if not differences:
        return "-"
    spread = Spread.of(differences)
    text = _cell(name, replace(spread, mean=abs(spread.mean)))
    sign = "+" if spread.mean > 0 else "-" if spread.mean < 0 else ""
    agreeing = sum(each * spread.mean > 0 for each in differences)
    is_score = name not in (SECONDS, BYTES, ALL_BYTES)
    return f"{sign}{text} ({agreeing})" if sign and is_score and spread.runs > 1 else sign + text


def target_table(comparison: Comparison, target: Target) -> Table:
    """Return what the variants needed to reach a target."""
    rows = []
    for variant in comparison.variants:
        reached = [costs for run in variant.runs if (costs := target.costs(run))]
        cells = [
            _cell(name, Spread.of([costs[name] for costs in reached])) if reached else NOT_REACHED
            for name in (ROUND, SECONDS, comparison.traffic)
        ]
        rows.append([printable(variant.label), f"{len(reached)} of {len(variant.runs)}", *cells])
    caption = (
        "Until the median peer has finished the first round with that score: mean ± standard "
        "deviation of the runs that reached it."
    )
    heads = ["variant", "runs", "rounds", SECONDS, comparison.traffic]
    return Table(f"To {target}", heads, rows, caption)


def tables_of_extremes(comparison: Comparison) -> Iterator[Table]:
    """Yield each score's worst, mean and best peer, if peers keep models of their own."""
    caption = "After the last round, in the runs whose peers keep models of their own."
    for score in comparison.scores:
        worst, best = extreme_names(score)
        rows = [
            [printable(each.label), *(_cell(n, each.at_end(n)) for n in (worst, score, best))]
            for each in comparison.variants
            if each.at_end(worst)
        ]
        heads = [name.removeprefix(f"{score} of the ") for name in ("variant", worst, "mean", best)]
        if rows:
            yield Table(f"{score_title(printable(score))} of the peers", heads, rows, caption)


def completeness_table(comparison: Comparison) -> Table:
    """Return the share of the bytes that arrived, unless all did in all variants."""
    swarms = (each for each in comparison.variants if not each.runs[0].is_baseline)
    means = {each.label: mean(run.arrived for run in each.runs) for each in swarms}
    shares = {label: share for label, share in means.items() if share is not None}
    rows = [[printable(label), f"{100 * share:.1f} %"] for label, share in shares.items()]
    rows = rows if min(shares.values(), default=1) < 1 else []
    caption = "Of the updates that a merge should have had: mean over peers, rounds and runs."
    return Table("What arrived in time", ["variant", COMPLETENESS], rows, caption)


def tables_by_site(comparison: Comparison) -> Iterator[Table]:
    """Yield each score's table of sites and variants."""
    labels = [variant.label for variant in comparison.variants]
    for name, table in site_tables(comparison).items():
        rows = [
            [printable(site), *(_site_cell(name, row.get(label)) for label in labels)]
            for site, row in table.items()
        ]
        title = f"{score_title(printable(name))} by site"
        yield Table(title, ["site", *map(printable, labels)], rows, describe_test_data(name, table))


def _site_cell(name: str, score: SiteScore | None) -> str:
    text = _cell(name, score.spread if score else None)
    return f"{text} *" if score and score.test_data == OTHER else text


def csv_files(comparison: Comparison, targets: Sequence[Target] = ()) -> dict[str, bytes]:
    """Return the files that docs/reference/reports.md lists, by their names."""
    names = [SECONDS, BYTES, *comparison.scores, *comparison.extremes, COMPLETENESS, ALL_BYTES]
    runs = [([v.label, run.name, run.seed], run) for v in comparison.variants for run in v.runs]
    rounds = (
        [*start, round, *map(values.get, names)]
        for start, run in runs
        for round, values in run.rounds.items()
    )
    results = ([*start, *map(run.result.get, names)] for start, run in runs)
    spreads = (
        [variant.label, name, round, *astuple(spread)]
        for variant in comparison.variants
        for name in names
        for round, spread in variant.by_round(name).items()
    )
    differences = (
        [variant.label, base.label, name, *astuple(Spread.of(values))]
        for variant, base in comparison.pairs
        for name in names
        if (values := variant.minus(base, name))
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
        "final.csv": (["variant", "run", "seed", *names], results),
        "spread.csv": (["variant", "value", "round", *heads], spreads),
        "differences.csv": (["variant", "minus", "value", *heads], differences),
        "sites.csv": (["variant", "value", "site", *heads, "test data"], sites),
    }
    if targets:
        costs = (
            [*start, str(target), *map((target.costs(run) or {}).get, COSTS)]
            for target in targets
            for start, run in runs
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
        return " ± ".join(map(wording.size, values))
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

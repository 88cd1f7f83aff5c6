"""Compares the final scores of variants by site, and checks that they had the same test data."""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from p2pfl_torrent.core.round_report import CHECKSUM_MODULUS
from p2pfl_torrent.runlog.comparison.variants import (
    TRAINING_LOSS,
    Comparison,
    RunCurve,
    SiteResult,
    Spread,
    Variant,
)
from p2pfl_torrent.runlog.history.fleet import ALONE, FEDERATED, POOLED
from p2pfl_torrent.runlog.history.round_history import direction, mean_score
from p2pfl_torrent.wording import number, printable, some_of

ALL_SITES = "all sites"
SAME, OTHER, UNCHECKED = "same", "other", "unchecked"
"""How a run's test data compares with that of the first federated run with its seed."""

FAR_BEHIND = {1: 0.1, -1: 0.5}
"""The gap to the pooled score that gets advice, as a share of that score, by its ``direction``.
Losses and errors are near 0, so they differ by larger shares."""

POOLED_BY_SITE = (
    "For the pooled model's score at each site, give --pooled 'DIR/{part}': folders with all "
    "training data, and one site's test data each."
)


@dataclass(frozen=True, slots=True)
class SiteScore:
    """A variant's final score at one site, over its runs."""

    spread: Spread
    test_data: str


SiteTable = Mapping[str, Mapping[str, SiteScore]]
"""The values of one score, by site and by the variant's label."""


def site_tables(comparison: Comparison) -> dict[str, SiteTable]:
    """Return a table for each score of ``evaluate`` or, if there is none, for the training loss."""
    tables = {name: table for name in comparison.scores if (table := _table(comparison, name))}
    return {name: table for name, table in tables.items() if name != TRAINING_LOSS} or tables


def _table(comparison: Comparison, name: str) -> SiteTable:
    runs = [run for variant in comparison.variants for run in variant.runs]
    references = {run.seed: run for run in reversed(runs) if not run.is_baseline}
    found: dict[str, dict[str, list[tuple[float, str]]]] = {}
    for variant in comparison.variants:
        for run in variant.runs:
            for site, value, data in _scores(run, references.get(run.seed), name):
                found.setdefault(site, {}).setdefault(variant.label, []).append((value, data))
    return {
        site: {label: _summarise(values) for label, values in found[site].items()}
        for site in sorted(found, key=lambda site: site == ALL_SITES)
    }


def _summarise(runs: list[tuple[float, str]]) -> SiteScore:
    values, data = zip(*runs, strict=True)
    return SiteScore(Spread.of(values), max(data, key=(SAME, UNCHECKED, OTHER).index))


def _scores(
    run: RunCurve, reference: RunCurve | None, name: str
) -> Iterator[tuple[str, float, str]]:
    """Yield each site with its score and its test data, and then the same for all sites."""
    sites = {site: result for site, result in run.sites.items() if name in result.scores}
    expected = reference.sites if reference else {}
    if not sites:
        return
    by_site = sites
    if run.training == POOLED and len(run.sites) == 1:  # its score is a site's only on equal data
        [only] = sites.values()
        by_site = {site: only for site in expected if _check([only], [expected[site]]) == SAME}
        sites = by_site if expected and len(by_site) == len(expected) else sites
    for site, result in by_site.items():
        others = [expected[site]] if site in expected else []
        yield site, result.scores[name], _check([result], others)
    results = list(sites.values())
    if (mean := mean_score((each.scores[name], each.test_samples) for each in results)) is not None:
        yield ALL_SITES, mean, _check(results, list(expected.values()))


def _check(ours: list[SiteResult], theirs: list[SiteResult]) -> str:
    if not theirs or not all(each.test_samples for each in (*ours, *theirs)):
        return UNCHECKED
    sums = {sum(each.test_checksum for each in part) % CHECKSUM_MODULUS for part in (ours, theirs)}
    return SAME if len(sums) == 1 else OTHER


def describe_test_data(name: str, table: SiteTable) -> str:
    """Return a table's caption, which says whether its columns can be compared."""
    found = {cell.test_data for row in table.values() for cell in row.values()}
    if name == TRAINING_LOSS:
        return "Each loss is on its own training data. To compare the models, pass evaluate=."
    if OTHER in found:
        return "* Scored on other test data than the federated model, or on data scaled otherwise."
    if UNCHECKED in found:
        return "It is not known whether the scores in a row are on the same test data."
    return "Within a row, all scores are on the same test data. Sites count by their test samples."


def site_findings(comparison: Comparison) -> Iterator[str]:
    """Name the sites that lose by federating, wrong pooled data, and a large gap to pooled."""
    tables = site_tables(comparison)
    scores = [name for name in tables if name != TRAINING_LOSS]
    complete = [variant for variant in comparison.variants if variant.runs[0].is_complete]
    for alone in (variant for variant in complete if variant.runs[0].training == ALONE):
        for other in (each for each in complete if each.runs[0].fleet == alone.runs[0].fleet):
            if other.runs[0].training == POOLED:
                yield from _check_samples(alone, other)
                if any(other.label not in row for name in scores for row in tables[name].values()):
                    yield POOLED_BY_SITE
            elif other.runs[0].training == FEDERATED:
                prefix = "" if other.label == FEDERATED else f"{other.label}: "
                for name in scores:
                    yield printable(prefix + _losers(name, tables[name], alone.label, other.label))
    for pooled in (variant for variant in complete if variant.runs[0].training == POOLED):
        for other in (each for each in complete if each.runs[0].fleet == pooled.runs[0].fleet):
            if other.runs[0].training == FEDERATED:
                yield from _advise_on_drift({name: tables[name] for name in scores}, other, pooled)


def _advise_on_drift(
    tables: Mapping[str, SiteTable], federated: Variant, pooled: Variant
) -> Iterator[str]:
    """Yield one sentence if a federated score is far behind the pooled one."""
    advice = (
        "If the sites have very different classes, try federate.drift_correction: auto."
        if federated.runs[0].settings.get("federate.drift_correction", "off") == "off"
        else "Try a run with federate.drift_correction: off, since it harms some programs."
    )
    prefix = "" if federated.label == FEDERATED else f"{federated.label}: "
    for name, table in tables.items():
        row = table.get(ALL_SITES, {})
        if (
            not {federated.label, pooled.label} <= row.keys()
            or row[pooled.label].test_data == OTHER
        ):
            continue
        score = row[federated.label].spread.mean
        goal = row[pooled.label].spread.mean
        if (sign := direction(name)) and sign * (goal - score) > FAR_BEHIND[sign] * abs(goal):
            yield printable(
                f"{prefix}The federated {name} is far behind pooled training's ({number(score)} "
                f"against {number(goal)}). {advice}"
            )
            return


def _check_samples(alone: Variant, pooled: Variant) -> Iterator[str]:
    total = sum(site.num_samples for site in alone.runs[0].sites.values())
    if wrong := {site.num_samples for site in pooled.runs[0].sites.values()} - {total}:
        yield (
            f"The pooled model was trained with num_samples={min(wrong)}, but the sites have "
            f"{total} together: check that the program reads the data of --pooled."
        )


def _losers(name: str, table: SiteTable, alone: str, federated: str) -> str:
    sign, losers = direction(name), []
    for site, row in table.items():
        if site == ALL_SITES or not {alone, federated} <= row.keys():
            continue
        own, common = row[alone].spread, row[federated].spread
        has_diverged = math.isnan(common.mean) and not math.isnan(own.mean)
        is_worse = (sign or 1) * (own.mean - common.mean) > 0
        if has_diverged or (is_worse and not math.isclose(own.mean, common.mean)):
            overlap = own.low <= common.high and common.low <= own.high
            doubt = ", within the seeds' spread" if overlap else ""
            doubt = ", on other test data" if row[alone].test_data == OTHER else doubt
            losers.append(f"{site} ({number(common.mean)} against {number(own.mean)}{doubt})")
    if not sign:
        return f"The federated {name} is lower than alone at {some_of(losers or ['no site'])}."
    verb = "lose" if len(losers) > 1 else "loses"
    return f"In {name}, {some_of(losers or ['no site'])} {verb} by federating."

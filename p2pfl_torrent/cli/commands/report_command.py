"""``p2pfl-torrent report``: writes a page and plots on one run, or compares several runs."""

from __future__ import annotations

import dataclasses
import webbrowser
from argparse import Namespace
from collections.abc import Mapping, Sequence
from pathlib import Path

from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from p2pfl_torrent.cli.command_output import (
    check_writable,
    print_lines,
    progress_stream,
    write_json,
)
from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.runlog.fleet_files import find_run, find_sweep
from p2pfl_torrent.runlog.page.comparison import compare_runs
from p2pfl_torrent.runlog.page.comparison_page import comparison_page, comparison_plots
from p2pfl_torrent.runlog.page.comparison_tables import (
    completeness_tables,
    csv_files,
    result_table,
    tables_by_site,
    tables_of_extremes,
    target_tables,
)
from p2pfl_torrent.runlog.page.highlights import headline, highlights
from p2pfl_torrent.runlog.page.html_page import create_plots, html_page
from p2pfl_torrent.runlog.page.load_run import load_run
from p2pfl_torrent.runlog.page.opening import opening
from p2pfl_torrent.runlog.page.plotting import plot_style, to_png, to_svg_file
from p2pfl_torrent.runlog.page.round_attendance import (
    HEADS,
    TITLE,
    attendance_rows,
    rounds_by_member,
)
from p2pfl_torrent.runlog.page.site_scores import site_findings
from p2pfl_torrent.runlog.page.targets import parse_target
from p2pfl_torrent.runlog.view.display import create_console
from p2pfl_torrent.runlog.view.fitted_table import FittedTable
from p2pfl_torrent.system.files import replace
from p2pfl_torrent.wording import describe_equal_rows

PAGE = "report.html"


class ReportError(P2PFLError):
    """The report cannot be written; the text says what to do."""


def run(arguments: Namespace) -> int:
    """Write the report and print its summary."""
    check_writable(arguments.json)
    names = [arguments.run, *arguments.others]
    sweeps = [find_sweep(name) for name in names]
    if sweeps == [None] and not arguments.targets:
        page = _report(arguments, find_run(arguments.run))
    else:
        found = (runs or [find_run(name)] for name, runs in zip(names, sweeps, strict=True))
        directories = dict.fromkeys(path.resolve() for runs in found for path in runs)
        sweep_of = {
            path.resolve(): name
            for name, runs in zip(names, sweeps, strict=True)
            for path in runs or ()
        }
        page = _compare(arguments, list(directories), sweep_of)
    if arguments.open:
        webbrowser.open(page.absolute().as_uri())
    return 0


def _compare(arguments: Namespace, directories: Sequence[Path], sweeps: Mapping[Path, str]) -> Path:
    """Write the comparison of several runs, print its results, and return its page."""
    out = Path(arguments.out or "comparison")
    with plot_style():
        comparison = compare_runs(directories, sweeps)
        notes = [*dict.fromkeys(site_findings(comparison)), *comparison.notes]
        comparison = dataclasses.replace(comparison, notes=notes)
        targets = [parse_target(text, comparison) for text in arguments.targets or ()]
        drawn = comparison_plots(comparison)
        tables = csv_files(comparison, targets)
        plots = {f"{plot.name}.svg": to_svg_file(plot) for plot in drawn}
        name = "Runs" if arguments.others else arguments.run
        page = comparison_page(name, comparison, drawn, targets)
    _write_all(out, {**plots, **tables, PAGE: page.encode()})
    view = progress_stream(arguments.json)
    print_lines(comparison.headline, *(f"- {note}" for note in comparison.notes), file=view)
    heads, rows = result_table(comparison)
    further_scores = heads[3:-2]
    shown = FittedTable([*reversed(further_scores), "runs"])
    for head in heads:
        shown.add_column(Text(head), no_wrap=head != heads[0], overflow="fold")
    for row in rows:
        shown.add_row(*map(Text, row))
    console = create_console(view)
    console.print(shown)
    for title, heads, rows, caption in (
        *tables_by_site(comparison),
        *completeness_tables(comparison),
        *tables_of_extremes(comparison),
        *target_tables(comparison, targets),
    ):
        _print_table([title, *heads[1:]], rows, console)
        print_lines(caption, file=view)
    console.print()
    print_lines(f"The report is in {out / PAGE}, beside its SVG and CSV files", file=view)
    written = {"page": str(out / PAGE), "plots": list(plots), "tables": list(tables)}
    write_json(
        arguments.json, {"headline": comparison.headline, "sentences": comparison.notes, **written}
    )
    return out / PAGE


def _report(arguments: Namespace, directory: Path) -> Path:
    """Write the report on one run, print its summary, and return its page."""
    out = Path(arguments.out) if arguments.out else directory / "report"
    with plot_style():  # fails early if matplotlib is missing, before the logs are read
        summary = load_run(directory)
        drawn = create_plots(summary)
        plots = {f"{plot.name}.png": to_png(plot) for plot in drawn}
        _write_all(out, {**plots, PAGE: html_page(summary, drawn).encode()})
    first, more = headline(summary), highlights(summary)
    view = progress_stream(arguments.json)
    print_lines(opening(summary), first, *(f"- {sentence}" for sentence in more), file=view)
    updates = rounds_by_member(summary)
    if updates:
        _print_table(HEADS, attendance_rows(updates), create_console(view), TITLE)
        print_lines(file=view)
    print_lines(f"The report is in {out / PAGE}", file=view)
    written = {"page": str(out / PAGE), "plots": list(plots)}
    write_json(
        arguments.json, {"headline": first, "sentences": more, "updates": updates, **written}
    )
    return out / PAGE


def _print_table(
    heads: Sequence[str], rows: Sequence[Sequence[str]], console: Console, title: str = ""
) -> None:
    if sentence := describe_equal_rows(heads, rows):
        console.print(f"\n{title or heads[0]}. {sentence}", markup=False, soft_wrap=True)
        return
    columns = (Column(Text(head), overflow="fold") for head in heads)
    shown = Table(*columns, box=None, padding=(0, 2, 0, 0))
    for row in rows:
        shown.add_row(*map(Text, row))
    console.print()
    console.print(shown)


def _write_all(out: Path, files: Mapping[str, bytes]) -> None:
    """Replace each file in one step, so that a browser never loads a half-written one."""
    try:
        out.mkdir(parents=True, exist_ok=True)
        for name, data in files.items():
            fresh = out / f"{name}.new"
            fresh.write_bytes(data)
            replace(fresh, out / name)
    except OSError as error:
        raise ReportError(
            f"The report cannot be written to {out} ({error.strerror}): give another --out."
        ) from error

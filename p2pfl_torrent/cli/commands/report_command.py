"""``p2pfl-torrent report``: writes a page and plots on one run, or compares several runs."""

import dataclasses
import webbrowser
from argparse import Namespace
from collections.abc import Mapping, Sequence
from pathlib import Path

from rich.console import Console
from rich.text import Text

from p2pfl_torrent.cli.command_output import (
    check_writable,
    print_lines,
    progress_stream,
    write_json,
)
from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.runlog.comparison.comparison_page import comparison_page, comparison_plots
from p2pfl_torrent.runlog.comparison.site_scores import site_findings
from p2pfl_torrent.runlog.comparison.tables import comparison_tables, csv_files
from p2pfl_torrent.runlog.comparison.targets import parse_target
from p2pfl_torrent.runlog.comparison.variants import compare_runs
from p2pfl_torrent.runlog.fleet_files import find_run, find_sweep
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.history.tables import Table, attendance_table, rounds_by_member
from p2pfl_torrent.runlog.page.plots import create_plots
from p2pfl_torrent.runlog.page.plotting import plot_style, to_png, to_svg_file
from p2pfl_torrent.runlog.page.run_page import html_page
from p2pfl_torrent.runlog.run_origin import read_origin
from p2pfl_torrent.runlog.run_reader import load_run
from p2pfl_torrent.runlog.view.display import create_console
from p2pfl_torrent.runlog.view.terminal_tables import FittedTable
from p2pfl_torrent.system.files import replace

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
    console = create_console(view)
    results, *others = comparison_tables(comparison, targets)
    _print_table(results, console)
    print_lines(results.caption, file=view)
    for table in others:
        console.print()
        _print_table(table._replace(heads=[table.title, *table.heads[1:]]), console)
        print_lines(table.caption, file=view)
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
        page = html_page(summary, drawn, read_origin(directory))
        _write_all(out, {**plots, PAGE: page.encode()})
    found = Findings(summary)
    view = progress_stream(arguments.json)
    print_lines(
        found.opening, found.headline, *(f"- {each}" for each in found.sentences), file=view
    )
    if updates := rounds_by_member(summary):
        print_lines(file=view)
        _print_table(attendance_table(updates), create_console(view))
        print_lines(file=view)
    print_lines(f"The report is in {out / PAGE}", file=view)
    written = {"page": str(out / PAGE), "plots": list(plots)}
    write_json(
        arguments.json,
        {"headline": found.headline, "sentences": found.sentences, "updates": updates, **written},
    )
    return out / PAGE


def _print_table(table: Table, console: Console) -> None:
    if table.sentence:
        console.print(f"{table.title}. {table.sentence}", markup=False, soft_wrap=True)
        return
    # Of a comparison's scores, a narrow terminal keeps the first.
    first_score = 4 if "minus" in table.heads else 3
    is_by_variant = table.heads[1] in ("runs", "minus") and "rounds" not in table.heads
    shown = FittedTable([*table.heads[-3 : first_score - 1 : -1], "runs"] if is_by_variant else [])
    for head in table.heads:
        shown.add_column(Text(head), overflow="fold")
    for row in table.rows:
        shown.add_row(*map(Text, row))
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

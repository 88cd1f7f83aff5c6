"""Parses the options of all benchmarks, and prints and writes their results."""

import argparse
import json
import os
import platform
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from statistics import median
from typing import Any

PEERS = ("--peers", 10, "N")
MEGABYTES = ("--megabytes", 23.5, "M", "of an update")
REPEATS = ("--repeats", 5, "N")
TOPOLOGY = (
    ("--topology", "full", "T", "full, ring, star, tree or mesh"),
    ("--connections", 3, "N", "of a mesh"),
)


def create_parser(
    name: str, description: str, *options: tuple[Any, ...]
) -> argparse.ArgumentParser:
    """Return the parser of a benchmark, with ``--json`` and options that take a value.

    Args:
        options: for each its name, its default, which determines the type, its metavar, and
            optionally a help text.
    """
    parser = argparse.ArgumentParser(prog=f"python -m benchmarks {name}", description=description)
    for option, default, metavar, *text in options:
        parser.add_argument(
            option, type=type(default), default=default, metavar=metavar, help=" ".join(text)
        )
    add_json(parser)
    return parser


def add_json(parser: argparse.ArgumentParser) -> None:
    """Add the option ``--json``, which all benchmarks have."""
    parser.add_argument("--json", metavar="FILE", help="write the result; - for standard output")


def medians(rows: Sequence[Any]) -> dict[str, Any]:
    """Return the median of each number in equal dataclasses."""
    values = [asdict(row) for row in rows]
    numbers = {name: [each[name] for each in values] for name in values[0]}
    return {
        name: median(column)
        for name, column in numbers.items()
        if isinstance(column[0], int | float) and not isinstance(column[0], bool)
    }


def format_table(rows: Sequence[Mapping[str, object]]) -> list[str]:
    """Return the lines of a table with a column for each key of the first row."""
    cells = [list(rows[0]), *([_format_cell(row.get(key, "")) for key in rows[0]] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    is_text = [isinstance(value, str) for value in rows[0].values()]
    return [
        "  ".join(
            cell.ljust(width) if left else cell.rjust(width)
            for cell, width, left in zip(line, widths, is_text, strict=True)
        ).rstrip()
        for line in cells
    ]


def _format_cell(value: object) -> str:
    if not isinstance(value, float):
        return str(value)
    return f"{value:.0f}" if abs(value) >= 1000 else f"{value:.3g}"


def write(path: str | None, result: Mapping[str, object], table: list[str]) -> None:
    """Print the table's lines, and write the JSON if the user wants it."""
    if path != "-":
        print("\n".join(table))
    if path is None:
        return
    text = json.dumps({"machine": machine(), **result}, indent=2)
    if path == "-":
        print(text)
    else:
        Path(path).write_text(text + "\n", encoding="utf-8")


def machine() -> dict[str, object]:
    """Describe the machine and the versions that influence the results."""
    return {
        "cores": len(os.sched_getaffinity(0)),
        "python": platform.python_version(),
        "kernel": platform.release().split("-")[0],
    }

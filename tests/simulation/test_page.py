"""The page about the simulation lists all invariants, and the tests' README all planted bugs."""

from __future__ import annotations

import inspect
from pathlib import Path

from p2pfl_torrent.simulation.invariants import Invariants
from tests.simulation.planted import BUGS

PAGE = Path(__file__).parents[2] / "docs" / "contributing" / "testing.md"


def test_the_page_lists_all_invariants_in_order() -> None:
    invariants = [
        f"- {inspect.getdoc(method)}"
        for name, method in vars(Invariants).items()
        if inspect.isfunction(method) and not name.startswith("_")
    ]
    section = PAGE.read_text().partition("### What is checked\n")[2].partition("\n#")[0]
    listed = [line for line in section.splitlines() if line.startswith("- ")]
    assert listed == invariants


def test_the_readme_lists_all_planted_bugs() -> None:
    rows = (Path(__file__).parents[1] / "README.md").read_text("utf-8")
    assert all(f"| {bug.name} | {bug.scenario} | {bug.seed} |" in rows for bug in BUGS)

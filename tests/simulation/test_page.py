"""The tests' README lists all invariants and all planted bugs."""

import inspect
from pathlib import Path

from simulation.invariants import Invariants
from simulation.waiting_invariants import WaitingInvariants
from tests.simulation.planted import BUGS

PAGE = Path(__file__).parents[1] / "README.md"


def test_the_page_lists_all_invariants_in_order() -> None:
    invariants = [
        f"- {inspect.getdoc(method)}"
        for name, method in (vars(Invariants) | vars(WaitingInvariants)).items()
        if inspect.isfunction(method) and not name.startswith(("_", "record_"))
    ]
    section = PAGE.read_text().partition("## What the simulation checks\n")[2].partition("\n#")[0]
    listed = [line for line in section.splitlines() if line.startswith("- ")]
    assert listed == invariants


def test_the_page_lists_all_planted_bugs() -> None:
    rows = PAGE.read_text()
    assert all(f"| {bug.name} | {bug.scenario} | {bug.seed} |" in rows for bug in BUGS)

"""The tests' README lists exactly the attacks that tests and benchmarks run."""

import re
from pathlib import Path

from benchmarks.attacks.attack_table import ATTACKS
from tests.peer.round.test_hostile_updates import BOUNDED, FILES, FIRST_SIGNED, MANIFESTS

PAGE = Path(__file__).parent / "README.md"
TRIED = PAGE.read_text("utf-8").partition("\n## Attacks that the tests run\n")[2]
ROW = re.compile(r"^\| ([^|]+) \| [^|]+ \|$", re.MULTILINE)


def rows(text: str) -> list[str]:
    """The first cell of each row, without the tables' headings."""
    return list(ROW.findall(re.sub(r"^.*\n\| --- .*$", "", text, flags=re.MULTILINE)))


def test_the_tables_list_exactly_the_attacks_that_are_run() -> None:
    strangers, _, members = TRIED.partition("### By a member")
    assert rows(strangers) == list(ATTACKS)
    assert rows(members) == [*FILES, *MANIFESTS, *FIRST_SIGNED, *BOUNDED]
    assert len(rows(TRIED)) >= 40

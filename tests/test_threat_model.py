"""Each claim about defended attacks and about crashes links to a test that exists."""

import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parent
PAGE = (TESTS / "README.md").read_text("utf-8")
TABLES = [PAGE.split(f"\n## {title}\n")[1].split("\n## ")[0] for title in ("Defended", "Crashes")]
HEADS = ("| Attack |", "| What happens |", "| --- |")
ROWS = [
    line
    for table in TABLES
    for line in table.splitlines()
    if line.startswith("| ") and not line.startswith(HEADS)
]
SHOWN = re.compile(r'\[test\]\(([\w/]+\.py) "(test_\w+)"\)')


@pytest.mark.parametrize("row", ROWS)
def test_each_row_links_to_existing_tests(row: str) -> None:
    shown = SHOWN.findall(row)
    assert shown
    for path, test in shown:
        source = (TESTS / path).read_text("utf-8")
        assert re.search(rf"^(?:async )?def {test}\(", source, re.MULTILINE), test

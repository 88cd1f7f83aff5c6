import re
import runpy
from dataclasses import fields
from pathlib import Path
from typing import get_args

import pytest

from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.user_events import PeerEvent
from p2pfl_torrent.runlog import RunLogWriter
from p2pfl_torrent.runlog.history.traffic import Sample
from scripts.event_reference import EXAMPLES, PAGE, attributes, main, markdown


def test_the_page_is_up_to_date() -> None:
    assert PAGE.read_text(encoding="utf-8") == markdown(), "run: python scripts/event_reference.py"
    assert main(["--check"]) == 0


def test_every_event_has_an_example() -> None:
    assert [type(event) for event in EXAMPLES] == list(get_args(PeerEvent))


@pytest.mark.parametrize("kind", [RoundReport, PeerStatistics, Sample, *get_args(PeerEvent)])
def test_docstrings_describe_exactly_the_existing_fields(kind: type) -> None:
    assert sorted(attributes(kind)) == sorted(field.name for field in fields(kind))


def test_the_printed_example_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    [example] = re.findall(r"```python\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    (tmp_path / "example.py").write_text(example, encoding="utf-8")
    monkeypatch.chdir(tmp_path)
    with RunLogWriter(Path("DIR")) as log:
        for event in EXAMPLES:
            log.write(event, 12.5)
    runpy.run_path("example.py")
    assert capsys.readouterr().out == "12.5 1.0\n"

"""Escape codes and line breaks in names and paths reach neither a terminal nor a YAML file."""

import io
import logging
import os
import warnings

import pytest
from rich.table import Table

from p2pfl_torrent import P2PFLError, P2PFLWarning
from p2pfl_torrent.cli.command_line import main
from p2pfl_torrent.config import read_yaml
from p2pfl_torrent.config.key_texts import yaml_with_comments
from p2pfl_torrent.config.yaml_file import parse_yaml
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.peer.outputs.event_logging import log_event
from p2pfl_torrent.peer.outputs.user_warnings import warn_user
from p2pfl_torrent.runlog.view.display import create_console
from p2pfl_torrent.wording import escape_controls

NAME, SHOWN = "a\x1b[2J\x9b\u202e[/red]", r"a\x1b[2J\x9b\u202e[/red]"


def test_spaces_and_joiners_of_other_scripts_are_not_escaped() -> None:
    path = "模型\u3000a\u00a0b/می\u200cشود"
    assert escape_controls(path) == path


def test_errors_warnings_and_log_lines_are_escaped(caplog) -> None:
    assert str(P2PFLError(NAME)) == SHOWN
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", P2PFLWarning)
        warn_user(NAME)
    assert str(caught[0].message) == SHOWN
    with caplog.at_level(logging.WARNING):
        log_event(WarningIssued(topic="", message=NAME))
    assert SHOWN in caplog.records[0].getMessage()


def test_a_console_escapes_lines_and_cells() -> None:
    console = create_console(output := io.StringIO())
    table = Table(NAME)
    table.add_row(NAME)
    console.print(NAME, table)
    assert output.getvalue().startswith(SHOWN)
    assert output.getvalue().count(r"a\x1b[2J") == 3


def test_a_wrong_argument_is_escaped(capsys) -> None:
    assert main(["id", "state", NAME]) == 2
    assert SHOWN in capsys.readouterr().err


@pytest.mark.skipif(os.name == "nt", reason="Windows allows no such names")
@pytest.mark.parametrize("sites", [[], ["--sites=2"], ["--site=a", "--site=b"]])
def test_the_name_of_a_file_adds_no_key_and_no_line(sites, tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["init", "a\nrounds: 3 #\x1b[31m.yaml", *sites, "--yes"]) == 0
    output = capsys.readouterr().out
    assert r"a\nrounds: 3 #\x1b[31m.yaml" in output
    assert "\x1b" not in output
    assert "\nrounds" not in output
    files = list(tmp_path.glob("site-*.yaml"))
    assert len(files) == (2 if sites else 0)
    assert not any("rounds" in read_yaml(file) for file in files)


@pytest.mark.parametrize("end", ["\n", "\r", "\x85", "\u2028", "\x1b"])
@pytest.mark.parametrize("length", [1, 200])
def test_a_value_stays_on_its_line(end, length) -> None:
    text = f"{'a ' * length}{end}rounds: 3"
    written = yaml_with_comments("", {"swarm.name": text}, {"storage.run_dir": text})
    assert parse_yaml(written) == {"swarm": {"name": text}, "storage": None}

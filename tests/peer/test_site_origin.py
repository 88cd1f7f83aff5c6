"""The evidence that tells two jobs with one command apart."""

import sys
from types import SimpleNamespace

import pytest

from p2pfl_torrent import PeerConfig
from p2pfl_torrent.peer.node.site_origin import changed_variables, describe_start


@pytest.mark.parametrize(
    ("name", "is_evidence"),
    [("FOLD", True), ("K", True), ("k", True), ("_FOLD", True), ("_", False), ("TERM", False)],
)
def test_a_variable_that_the_script_names_is_evidence(monkeypatch, tmp_path, name, is_evidence):
    script = tmp_path / "sweep.py"
    script.write_text(f"value = os.environ[{name!r}]")
    monkeypatch.setitem(sys.modules, "sweep", SimpleNamespace(__file__=str(script)))
    starts = []
    for value in "12":
        monkeypatch.setenv(name, value)
        starts.append(describe_start(PeerConfig(), "", 1, None))

    assert changed_variables(*starts, is_resuming=False) == [name] * is_evidence

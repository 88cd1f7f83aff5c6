"""``--import`` lets commands read files that name the user's own methods."""

import json
import sys
from pathlib import Path

import pytest

from p2pfl_torrent.cli import main

GRAPHS = """\
import networkx, p2pfl_torrent
p2pfl_torrent.register_topology(
    "halves", lambda members, round, _: networkx.circulant_graph(members, [round])
)
"""


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch, no_topologies):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    Path("a.yaml").write_text("{topology: {type: Halves, redraw: 1}, federate.client_num: 6}")
    Path("own_graphs.py").write_text(GRAPHS)
    yield
    sys.modules.pop("own_graphs", None)


def test_topology_shows_the_graph_of_a_round_with_its_added_links(capsys):
    words = "topology a.yaml --import own_graphs.py --import own_graphs.py --round 2 --json out"
    assert main(words.split()) == 0
    assert "The graph is not connected, so the peers add a link" in capsys.readouterr().out
    shown = json.loads(Path("out").read_text())
    assert (shown["form"], shown["links"]) == ("halves", 7)
    assert {3, 5} <= set(shown["neighbours"]["1"])


@pytest.mark.parametrize(
    ("command", "key"),
    [
        ("topology", "topology.type"),
        ("doctor", "federate.aggregator"),
        ("next", "chunk.importance_method"),
        ("invite --authority keys", "topology.type"),
    ],
)
def test_the_error_about_an_unknown_name_mentions_the_option(command, key, capsys):
    Path("a.yaml").write_text(f"{key}: unheard_of")
    assert main([*command.split(), "a.yaml"]) == 1
    assert "add --import FILE." in capsys.readouterr().err


@pytest.mark.parametrize(
    ("file", "sentence"), [("a.yaml", "is not a Python file"), ("own_graphs.py", "(SystemExit: 2)")]
)
def test_a_file_that_cannot_be_imported_is_named(file, sentence, capsys):
    Path("own_graphs.py").write_text("raise SystemExit(2)")
    assert main(["topology", "a.yaml", "--import", file]) == 1
    assert sentence in capsys.readouterr().err

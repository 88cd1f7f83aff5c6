"""The report gives the reasons that peers have logged."""

from p2pfl_torrent import ChoiceMade
from p2pfl_torrent.runlog import RunLogWriter
from p2pfl_torrent.runlog.page.choice_tables import choice_rows
from p2pfl_torrent.runlog.page.html_page import html_page
from p2pfl_torrent.runlog.page.load_run import load_run
from tests.runlog.page.written_runs import BEGAN, Written, write_demo


def test_equal_choices_share_a_row(tmp_path):
    write_demo(tmp_path, Written(peers=2, rounds=4))
    for name, rounds in {"peer-1": (1, 2, 3, 4), "peer-2": (1, 2, 4)}.items():
        with RunLogWriter(tmp_path / name, clock=lambda: BEGAN) as log:
            for round in rounds:
                log.write(ChoiceMade(round, "averages", "layers", "1 s < 9 s", "a_rule"), BEGAN)

    run = load_run(tmp_path)

    rows = choice_rows(run, {"averages": "averaged"})
    assert [row[:2] for row in rows] == [("1-2", "all"), ("3", "peer-1"), ("4", "all")]
    assert "<td>averaged layers</td><td>a_rule</td><td>1 s &lt; 9 s</td>" in html_page(run, [])

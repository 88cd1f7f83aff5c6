"""The report's page is valid HTML that needs no other files."""

import json
import re
import subprocess
import sys
from dataclasses import replace
from html.parser import HTMLParser
from itertools import pairwise
from pathlib import Path

import pytest
from matplotlib.figure import Figure

from p2pfl_torrent.cli import main
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.history.fleet import FleetEvent
from p2pfl_torrent.runlog.page.plots import create_plots, plot_round_times
from p2pfl_torrent.runlog.page.plotting import NARROW, WIDE, plot_style
from p2pfl_torrent.runlog.page.run_page import html_page
from p2pfl_torrent.runlog.run_reader import load_run
from tests.runlog.page.written_runs import Written, peer_id, write_demo, write_run

VOID = {"meta", "link", "br", "img", "path", "use"}


class Checked(HTMLParser):
    """Checks that elements are closed in order; collects ids and links to other files."""

    def __init__(self) -> None:
        super().__init__()
        self.open: list[str] = []
        self.ids: list[str] = []
        self.fetched: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag not in VOID:
            self.open.append(tag)
        for name, value in attrs:
            if name == "id":
                self.ids.append(value or "")
            elif name in ("src", "href", "xlink:href") and not (value or "").startswith("#"):
                self.fetched.append(value or "")

    def handle_endtag(self, tag: str) -> None:
        if tag not in VOID:
            assert self.open.pop() == tag

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.handle_starttag(tag, attrs)
        if tag not in VOID:
            self.open.pop()


@pytest.mark.first_level
@pytest.mark.thorough
def test_the_page_is_valid_and_needs_no_other_files(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    hostile = FleetEvent(3.0, "freeze", "<script>alert(1)</script>", "faults[1]", ("peer-2",))
    run = Written(rounds=2, partial=frozenset({(2, 1)}), faults=(hostile,), gpu=1 << 30)
    write_run(tmp_path / "run", run)
    assert main(["report", str(tmp_path / "run"), "--out", str(tmp_path / "out")]) == 0
    output = capsys.readouterr().out
    assert "peer-1's link was slow" in output
    assert re.search(r"^member +counted in rounds +not counted *$", output, re.MULTILINE)
    assert f"The report is in {tmp_path / 'out' / 'report.html'}" in output
    assert {path.stem for path in (tmp_path / "out").glob("*.png")} == {
        "learning", "course", "completeness", "round-time", "traffic", "topology", "memory",
    }  # fmt: skip
    text = (tmp_path / "out" / "report.html").read_text(encoding="utf-8")
    page = Checked()
    page.feed(text)
    page.close()
    assert page.open == []
    assert page.fetched == []
    assert len(page.ids) == len(set(page.ids))
    assert "<script" not in text
    assert "&lt;script&gt;" in text
    assert text.count("<figure") == 7
    used = set(re.findall(r"var\((--[\w-]+)", text))
    assert used <= set(re.findall(r"(--[\w-]+):", text))  # every colour is defined
    assert len(text) < 1_000_000


@pytest.mark.thorough
@pytest.mark.parametrize("rounds", [10, 60, 1000])
def test_plots_of_long_runs_are_readable(tmp_path: Path, rounds: int) -> None:
    run_summary = load_run(write_demo(tmp_path, Written(peers=2, rounds=rounds)))
    for plot in create_plots(run_summary):
        with plot_style():
            figure = Figure(figsize=(WIDE if plot.is_wide else NARROW, plot.height))
            plot.draw(figure)
            figure.canvas.draw()
        for axes in figure.axes:
            names = [name.get_window_extent() for name in axes.get_xticklabels() if name.get_text()]
            assert not any(one.overlaps(other) for one, other in pairwise(names)), plot.name
            assert all(len(bars) <= 60 for bars in axes.containers), plot.name


@pytest.mark.thorough
def test_a_missing_matplotlib_is_an_error(tmp_path: Path) -> None:
    code = (
        "import sys; sys.modules['matplotlib'] = None\n"
        "from p2pfl_torrent.cli import main\n"
        f"sys.exit(main(['report', {str(write_run(tmp_path, Written(rounds=1)))!r}]))"
    )
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert ended.returncode == 1
    assert ended.stderr == (
        "p2pfl-torrent: Reports need matplotlib: install it with "
        "`pip install 'matplotlib>=3.11.2'`.\n"
    )


@pytest.mark.thorough
def test_the_report_as_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_run(tmp_path, Written(peers=2, rounds=1))
    assert main(["report", str(tmp_path), "--json", "-"]) == 0
    output = capsys.readouterr()
    written = json.loads(output.out)
    assert written["headline"] == "1 round by 2 peers, all complete."
    assert written["headline"] in output.err
    assert (tmp_path / "report" / written["plots"][0]).read_bytes().startswith(b"\x89PNG")


@pytest.mark.thorough
def test_a_missing_run_or_an_invalid_output_directory_is_an_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["report", str(tmp_path)]) == 1
    assert "No run found at" in capsys.readouterr().err
    write_run(tmp_path / "run", Written(rounds=1))
    (tmp_path / "file").write_text("")
    assert main(["report", str(tmp_path / "run"), "--out", str(tmp_path / "file")]) == 1
    assert "give another --out" in capsys.readouterr().err


def test_the_report_of_the_mode_reduce_is_about_averages(tmp_path: Path) -> None:
    run = load_run(write_demo(tmp_path, Written(mode="reduce")))
    page = html_page(run, [])
    assert "Mode reduce: each chunk" in page
    assert "<td>federate.mode</td><td>reduce</td><td>all</td>" in page


def test_waiting_for_a_slow_trainer_is_not_counted_as_exchange(tmp_path: Path) -> None:
    run = load_run(write_demo(tmp_path, Written(hurried=frozenset({(1, 2)}))))
    _, _, published, closed, *_ = run.peers["peer-1"].rounds[1].phase_times
    assert closed - published == pytest.approx(0.2, abs=0.01)


def test_the_page_says_how_deep_each_progressive_update_has_counted(tmp_path: Path) -> None:
    run = load_run(write_demo(tmp_path, Written(rounds=2, mode="reduce")))
    assert "bytes that counted" not in html_page(load_run(tmp_path), [])
    for peer in run.peers.values():
        for round, report in peer.reports.items():
            owners = tuple(replace(own, depth=0.02 * round) for own in report.owners)
            peer.reports[round] = replace(report, owners=owners)

    page = html_page(run, [])

    assert "Progressive updates counted with 2.0% to 4.0% of their bytes." in page
    assert "<td>peer-1</td><td>2.0%</td><td>2.0%</td><td>4.0%</td>" in page


def test_the_device_for_which_the_others_waited_is_named(tmp_path: Path) -> None:
    run = load_run(write_run(tmp_path, Written(hurried=frozenset({(1, 2), (2, 2)}))))
    assert "of the waiting was for peer-2 (iot_device)." in Findings(run).usual_round


def test_the_page_begins_with_the_shares_of_training_exchanging_and_waiting(tmp_path: Path) -> None:
    run = load_run(write_demo(tmp_path, Written(rounds=1)))
    for peer in run.peers.values():
        peer.rounds[1] = replace(
            peer.rounds[1],
            training_started=0,
            exchange_started=6,
            all_published=7,
            averaging_started=9,
            ended=10,
        )
    header = html_page(run, []).partition("</header>")[0]
    assert "60% training, 30% exchanging and averaging, and 10% waiting" in header


def test_the_page_gives_the_time_of_a_round_once(tmp_path: Path) -> None:
    run = load_run(write_demo(tmp_path, Written(rounds=1)))
    assert html_page(run, [plot_round_times(run)]).count("A round took") == 1


def test_a_warning_names_sites_as_the_tables_do(tmp_path: Path) -> None:
    run = load_run(write_demo(tmp_path, Written(rounds=1)))
    run.peers["peer-1"].warnings["last round"] = f"The last round lacks {peer_id(4)}."
    assert "peer-1 warned: The last round lacks peer-4." in html_page(run, [])

"""The view and the page say what a deadline has cut off, and why."""

import pytest
from matplotlib.figure import Figure

from p2pfl_torrent.core.user_events import RoundFinished
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.history.tables import round_cells
from p2pfl_torrent.runlog.page.plots import plot_completeness
from p2pfl_torrent.runlog.run_reader import load_run
from p2pfl_torrent.runlog.view.frame import live_frame
from tests.runlog.page.test_baseline_runs import play
from tests.runlog.page.written_runs import Written, write_demo
from tests.runlog.view.swarms import drawn, owners, report, run_of
from tests.runlog.view.test_event_narrator import joined

CUT = [
    report(1, model, is_exact=True, completeness=share, owners=owners("complete", "partial"))
    for model, share in (("ab", 0.4), ("cd", 0.73))
]


def test_an_average_that_lacks_chunks_is_not_called_exact(tmp_path):
    lines, run = play(tmp_path, CUT, {})
    text = " ".join([*lines, *Findings(run).sentences])
    assert "The average was partial in every round." in text
    assert "exact" not in text


@pytest.mark.parametrize(
    ("status", "kind"),
    [("missing", "partial"), ("absent", "partial"), ("left", "partial"), ("repeated", "exact")],
)
def test_an_average_is_partial_if_it_lacks_a_site(status, kind):
    run = run_of([report(1, is_exact=True, owners=owners("complete", status))])
    assert round_cells(run, run.round(1))["average"] == kind


def test_the_range_of_the_peers_ends_at_the_best_peer(tmp_path):
    figure = Figure()
    plot_completeness(play(tmp_path, CUT, {})[1]).draw(figure)
    [band] = figure.axes[0].collections
    assert set(band.get_paths()[0].vertices[:, 1]) == {0.4, 0.73}


def test_a_view_of_80_columns_shows_the_number_of_models():
    swarm, _ = joined(2)
    for label, each in zip(swarm.peers, CUT, strict=True):
        swarm.handle_event(label, RoundFinished(each))
    lines = drawn(live_frame(swarm, 80, 24), 80)
    assert lines[2] == "Round 1: 2 models, partial average."
    assert lines[-1].endswith("2 logs, 2 models")


def test_a_page_names_earlier_rounds_with_different_models(tmp_path):
    _, run = play(tmp_path, CUT, {})
    for peer in run.peers.values():
        run.handle_event(peer.label, RoundFinished(report(2)), 3.0)
    assert "The peers ended with up to 2 models in round 1." in Findings(run).sentences


def test_the_findings_name_a_slow_link_before_its_effects(tmp_path):
    late = frozenset({(2, 4)})
    written = Written(peers=5, partial=frozenset({(1, 4)}), absent=late, late=late, killed={2: 3})
    main = Findings(load_run(write_demo(tmp_path, written))).main
    assert main[3].startswith("peer-4's link was slow")
    assert main[4].startswith("What peer-4 trained in round 2 counted in a later round")


def test_the_download_of_a_model_is_not_shown_as_averaging(tmp_path):
    _, run = play(tmp_path, [report(1, seconds=1.0, download_seconds=0.6)], {})
    assert "Downloads of other peers' models took 60%." in Findings(run).usual_round

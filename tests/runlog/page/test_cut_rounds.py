"""The view and the page say what a deadline has cut off, and why."""

from dataclasses import replace

import pytest
from matplotlib.figure import Figure

from p2pfl_torrent.core.user_events import RoundFinished
from p2pfl_torrent.runlog.history.run_history import average_cell
from p2pfl_torrent.runlog.page.highlights import findings, highlights
from p2pfl_torrent.runlog.page.load_run import load_run
from p2pfl_torrent.runlog.page.round_plots import describe_usual_round, plot_completeness
from p2pfl_torrent.runlog.page.slow_links import SENT, slow_links
from p2pfl_torrent.runlog.view.frame import live_frame
from tests.runlog.page.test_baseline_runs import play
from tests.runlog.page.written_runs import CHUNK, CHUNKS, Written, write_demo
from tests.runlog.view.swarms import drawn, owners, report
from tests.runlog.view.test_event_narrator import joined

CUT = [
    report(1, model, is_exact=True, completeness=share, owners=owners("complete", "partial"))
    for model, share in (("ab", 0.4), ("cd", 0.73))
]


def test_an_average_that_lacks_chunks_is_not_called_exact(tmp_path):
    lines, run = play(tmp_path, CUT, {})
    text = " ".join([*lines, *highlights(run)])
    assert "The average was partial in every round." in text
    assert "exact" not in text


@pytest.mark.parametrize(
    ("status", "kind"),
    [("missing", "partial"), ("absent", "partial"), ("left", "partial"), ("repeated", "exact")],
)
def test_an_average_is_partial_if_it_lacks_a_site(status, kind):
    assert average_cell([report(1, is_exact=True, owners=owners("complete", status))]) == kind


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
        peer.reports[2] = report(2)
        peer.rounds[2] = replace(peer.rounds[1], report=report(2))
    assert "The peers ended with up to 2 models in round 1." in highlights(run)


def test_the_findings_name_a_slow_link_before_its_effects(tmp_path):
    late = frozenset({(2, 4)})
    written = Written(peers=5, partial=frozenset({(1, 4)}), absent=late, late=late, killed={2: 3})
    main, _ = findings(load_run(write_demo(tmp_path, written)))
    assert main[3].startswith("peer-4's link was slow")
    assert main[4].startswith("What peer-4 trained in round 2 counted in a later round")


def test_the_rate_of_a_slow_sender_counts_only_its_own_update(tmp_path):
    [link] = slow_links(load_run(write_demo(tmp_path, Written(partial=frozenset({(1, 4)})))))
    arrived = CHUNK * CHUNKS / 2
    assert arrived / 7 < max(link.rates[SENT]) < arrived / 2.9  # an exchange takes 3 to 7 s


def test_the_download_of_a_model_is_not_shown_as_averaging(tmp_path):
    _, run = play(tmp_path, [report(1, seconds=1.0, download_seconds=0.6)], {})
    assert "Downloads of other peers' models took 60%." in describe_usual_round(run)

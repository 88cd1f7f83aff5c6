"""The report has every score and shared metric, calls sites by name, and says what `auto` chose."""

import math
from dataclasses import replace

from p2pfl_torrent import (
    Joined,
    PeerConfig,
    RoundClosed,
    RoundFinished,
    RoundStarted,
    WarningIssued,
)
from p2pfl_torrent.config.auto_mode import describe_choice
from p2pfl_torrent.peer.outputs.snapshot import changed_settings
from p2pfl_torrent.runlog import RunLogWriter
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.page.plots import create_plots
from p2pfl_torrent.runlog.page.run_page import html_page
from p2pfl_torrent.runlog.run_reader import load_run
from tests.runlog.view.swarms import IDS, owners, report

SITES = ("north", "south", "east")
AUTO = PeerConfig.from_mapping({"federate.mode": "auto", "federate.client_num": 3})


def start_site(folder, site, *events):
    names = dict(zip(IDS, SITES, strict=False))
    peer = IDS[SITES.index(site)]
    joined = Joined(
        "f" * 64, peer, 0, 3, "reduce", changed_settings(AUTO), describe_choice(AUTO), names
    )
    with RunLogWriter(folder / f"run-{site}") as log:
        for t, event in enumerate((joined, *events)):
            log.write(event, float(t))


def validated(**scores):
    unscored = dict.fromkeys(("accuracy_before", "accuracy_after", "loss_before", "loss_after"))
    return RoundFinished(report(1, scores_after=scores, **unscored))


def run_of_north(folder, *reports):
    start_site(folder, "north", *map(RoundFinished, reports))
    return load_run(folder)


def test_scores_shared_metrics_and_names(tmp_path):
    merged = owners("complete", "complete", "absent")
    run = run_of_north(
        tmp_path,
        report(
            1,
            owners=merged,
            expected=3,
            scores_after={"f_1": math.nan},
            shared_metrics={"dice": 0.25},
        ),
        report(
            2, scores_before={"f_1": 0.5}, scores_after={"f_1": 0.75}, shared_metrics={"dice": 0.5}
        ),
    )
    page = html_page(run, [])
    assert (list(run.peers), run.unreadable_lines) == (["north"], 0)
    assert "(without east)" in page
    assert "0.750 after round 2; its own model had 0.500" in page
    assert "shared dice was 0.250 in round 1 and 0.500 in round 2" in page
    assert "<th scope=col>f_1 after</th><th scope=col>shared dice</th>" in page
    assert {"f_1 before and after merging", "Shared dice"} < {
        plot.title for plot in create_plots(run)
    }


def test_a_site_is_named_only_for_scores_that_merging_makes_far_worse(tmp_path):
    before = {"dice": 0.9, "auc": 0.9, "mse": 0.1, "mae": 0.9, "mine": 0.9}
    after = {"dice": 0.5, "auc": 0.8, "mse": 0.5, "mae": 0.1, "mine": 0.1}
    page = html_page(
        run_of_north(tmp_path, report(1, scores_before=before, scores_after=after)), []
    )
    assert [name for name in before if f"made {name} far worse at north" in page] == ["dice", "mse"]


def test_the_choice_of_auto_is_no_changed_setting(tmp_path):
    assert changed_settings(AUTO) == {"federate.client_num": "3"}
    assert "auto chose reduce, with topology.type: full" in html_page(
        run_of_north(tmp_path, report(1)), []
    )


def test_the_report_says_which_averages_were_exact(tmp_path):
    whole = owners("complete", "complete")
    layered = tuple(replace(own, depth=0.09) for own in whole)
    rounds = report(1, owners=whole, is_exact=True), report(2, owners=layered, is_exact=False)
    page = html_page(run_of_north(tmp_path, *rounds), [])
    assert "all complete, with a lossy average in 1 round." in page
    assert "The average was lossy in round 2, and exact in round 1." in page
    assert page.index("<td>exact</td><td>1.2") < page.index("<td>9.0% of bytes</td>")


def test_the_mean_does_not_hide_a_site_at_which_the_model_fails(tmp_path):
    for site, value in zip(SITES, (0.9, 0.2, 0.7), strict=True):
        start_site(tmp_path, site, validated(val_loss=1.0, val_acc=value))
    run = load_run(tmp_path)
    main = Findings(run).main
    assert main[0] == (
        "val_acc was 0.600 after round 1. The last scores range from 0.200 at south to 0.900 "
        "at north."
    )
    assert "val_loss was 1.000 after round 1." in Findings(run).sentences
    assert "<td>0.700</td>" in html_page(run, []).partition("<h2>Peers</h2>")[2]


def test_all_warnings_are_listed_and_those_about_the_model_come_first(tmp_path):
    for site in SITES[:2]:
        unlike = WarningIssued("unlike statistics", "The statistics differ.")
        start_site(tmp_path, site, WarningIssued("kernels", "No <kernels>."), unlike, validated())
    run = load_run(tmp_path)
    warned = [each for each in Findings(run).main if "warned" in each]
    assert warned == ["north and south warned: The statistics differ."]
    assert "<li>north and south warned: No &lt;kernels&gt;.</li>" in html_page(run, [])


def test_a_restart_is_named_also_without_a_testnet(tmp_path):
    start_site(tmp_path, "north")  # it founds a swarm, and then moves to that of south
    for site in ("north", "south", "south"):
        start_site(tmp_path, site, RoundStarted(1, "ab" * 32, 3), validated())
    assert "south was restarted." in Findings(load_run(tmp_path)).main


def test_rounds_without_a_validation_hide_no_scores_and_add_no_training_loss(tmp_path):
    unscored = dict.fromkeys(("accuracy_before", "accuracy_after", "loss_before", "loss_after"))
    run = run_of_north(
        tmp_path,
        report(1, loss_before=0.5, scores_after={"auc": 0.75}),
        report(2, metrics={"loss": 9.125}, **unscored),
    )
    assert run.means("loss", "before") == {1: 0.5}
    page = html_page(run, [])
    assert "auc at north was 0.750 after round 1" in page
    assert "9.125" not in page


def test_a_validation_that_delays_the_report_is_no_part_of_the_exchange(tmp_path):
    finished = RoundFinished(report(1, seconds=0.75, exchange_seconds=0.5, aggregate_seconds=0.25))
    closed = RoundClosed(1, "complete", 1.0)
    start_site(tmp_path, "north", RoundStarted(1, "", 3), closed, RoundStarted(2, "", 3), finished)
    [peer] = load_run(tmp_path).peers.values()
    assert peer.rounds[1].phase_times == (1, 1.5, 1.5, 2, 2, 2.25)

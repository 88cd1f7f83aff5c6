"""The line that a user's program prints for each round."""

from dataclasses import replace

import pytest

from p2pfl_torrent.core.membership.site_table import work_left
from p2pfl_torrent.core.round_report import PrivacyLoss, with_context
from p2pfl_torrent.core.user_events import RoundFinished, TrainingProgress
from p2pfl_torrent.runlog.history.own_site import OwnSite
from tests.runlog.view.swarms import IDS, owners, report

HALF = {"last": "partial", "completeness": 0.5}


def finished(round, last="complete", **values):
    ordinary = {
        "owners": owners("complete", "complete", last, round=round),
        "expected": 3,
        "total_rounds": 9,
        "metrics": {"loss": 0.412},
        "scores_after": {"auc": 0.81},
        "loss_after": None,
        "accuracy_after": None,
    }
    return report(round, **ordinary | values)


def run_of(seconds):
    return OwnSite(seconds_for=lambda rounds_left: work_left([seconds], rounds_left, 0, 0))


def line_of(site, report):
    return "".join(site.handle_event(RoundFinished(report)))


def test_an_ordinary_round_gets_one_line_once():
    lines = run_of(200)
    first = finished(1, total_rounds=40)
    assert str(first) == "round 1/40  loss 0.412  auc 0.810  3 of 3 sites  exchange 1.2 s"
    assert line_of(lines, first) == f"{first}  2 h 10 min left"
    assert line_of(lines, first) == ""


def test_the_time_left_falls_and_the_last_round_names_the_model():
    lines = run_of(600)
    ends = [line_of(lines, finished(n, total_rounds=4)).split("  ")[-1] for n in (1, 2, 3, 4)]
    assert ends == ["30 min left", "20 min left", "10 min left", "model abababab"]


def test_scores_give_way_to_the_loss_of_precision_and_of_privacy():
    scores = {f"f{n}": 0.5 for n in range(1, 20)}
    full = finished(1, scores_after=scores, is_exact=False, privacy=PrivacyLoss(2.001, 4, 1e-5, 1))
    assert line_of(run_of(60), full) == (
        "round 1/9  loss 0.412  f1 0.500  3 of 3 sites  lossy  epsilon 2.01  8 min left"
    )


def test_the_line_says_who_is_missing_and_what_was_amiss():
    short = finished(1, "missing", closed_by="deadline", values_cut=2)
    named = with_context(short, 9, dict(zip(IDS, ("north", "south", "east"), strict=False)))
    assert named.names == {IDS[2]: "east"}
    assert str(named) == (
        "round 1/9  loss 0.412  auc 0.810  2 of 3 sites (without east)  exchange 1.2 s  "
        "the deadline passed; 2 values cut to federate.secure_range"
    )


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        (HALF | {"viable": True}, "  ..CCCCCC counted in part; 50% arrived"),
        (HALF, "; 50% arrived, but too few of the important chunks"),
        (HALF | {"late": True}, "; 50% arrived"),
        ({"completeness": 1.0, "viable": True}, "  3 of 3 sites  exchange 1.2 s"),
        ({"doubtful": True}, "  too few updates for the aggregator's guarantee"),
        ({"untouched": 3}, "  3 chunks of the model got no average"),
        (
            {"untouched": 4},
            "  0 of 3 sites (without ..AAAAAA, ..BBBBBB and ..CCCCCC)  exchange 1.2 s  "
            "4 chunks of the model got no average",
        ),
        ({"closed_by": "settled"}, "  no neighbour had the missing chunks"),
        (
            {"closed_by": "settled", "owners": owners("excused", "absent"), "untouched": 4}
            | {"expected": 2},
            "(..AAAAAA had no data)  exchange 1.2 s  no site sent an update",
        ),
        (
            {"round": 2, "owners": owners("complete", "missing", round=2) + owners("", "late")[1:]}
            | {"expected": 2},
            "  1 of 2 sites (without ..BBBBBB)  exchange 1.2 s  with a late update of ..BBBBBB, "
            "trained in round 1",
        ),
        ({"attested": True}, "  this site then took the others' model"),
        (
            {"last": "absent", "expected": 4},
            "  2 of 4 sites (without ..CCCCCC and 1 that never joined)  exchange 1.2 s",
        ),
        ({"last": "missing", "expected": 0}, "  2 sites (without ..CCCCCC)  exchange 1.2 s"),
        (
            {"closed_by": "alone", "owners": owners("complete", "left"), "completeness": 0.0}
            | {"expected": 2},
            "  1 of 2 sites (without ..BBBBBB)  exchange 1.2 s  all other members left",
        ),
        (
            {"closed_by": "late", "owners": (), "expected": 0, "completeness": 0.0},
            "auc 0.810  exchange 1.2 s  this site was late and caught up",
        ),
        (
            {"closed_by": "underway", "owners": (), "expected": 0, "completeness": 0.0},
            "auc 0.810  the exchange goes on in the background",
        ),
    ],
)
def test_problems_of_a_round_are_described(values, expected):
    assert str(finished(**{"round": 1, **values})).endswith(expected)


def test_the_loss_of_progress_is_shown_if_the_report_has_none():
    lines = run_of(60)
    lines.handle_event(TrainingProgress(1, 1, 1, 0.00002))
    assert "  loss 2e-05  " in line_of(lines, finished(1, metrics={}))
    assert "loss" not in line_of(lines, finished(2, metrics={}))


def test_a_long_line_keeps_the_accuracy_rather_than_a_second_loss():
    scores = {"eval_loss": 0.5, "eval_accuracy": 0.9}
    assert line_of(run_of(200), finished(1, scores_after=scores, total_rounds=40)) == (
        "round 1/40  loss 0.412  eval_accuracy 0.900  3 of 3 sites  2 h 10 min left"
    )


def test_the_statistics_of_trl_come_after_the_loss():
    scores = {"eval_loss": 0.5, "eval_entropy": 2.0, "eval_num_tokens": 800.0}
    line = str(finished(1, scores_after=scores))
    assert line.startswith("round 1/9  loss 0.412  eval_loss 0.500  ")


def test_a_site_that_is_meant_to_train_alone_reports_no_failure():
    solo = {"closed_by": "solo", "owners": (), "expected": 0, "completeness": 0.0}
    assert "nothing was merged" in str(finished(1, next_round=1, **solo))
    assert str(finished(1, **solo)) == "round 1/9  loss 0.412  auc 0.810  alone"


def test_a_long_line_keeps_the_time_of_a_round_that_has_waited():
    waited = finished(1, "missing", closed_by="deadline", seconds=10.0, total_rounds=12)
    assert "accuracy 0.150  2 of 3 sites (without ..CCCCCC)  exchange 10.0 s" in str(
        replace(waited, scores_after={"accuracy": 0.15})
    )


def test_the_fields_name_the_sites_that_the_line_counts():
    unused = finished(1, untouched=4)
    assert "0 of 3 sites" in str(unused)
    assert (unused.counted, unused.lacking) == ((), tuple(IDS[:3]))

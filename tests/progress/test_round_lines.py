"""The line that a user's program prints for each round."""

from itertools import accumulate

from p2pfl_torrent.core.round_report import PrivacyLoss
from p2pfl_torrent.progress.round_lines import RoundLines
from tests.progress.swarms import owners, report


def finished(round, last="complete", **values):
    ordinary = {
        "owners": owners("complete", "complete", last, round=round),
        "expected": 3,
        "metrics": {"loss": 0.412},
        "scores_after": {"auc": 0.81},
        "loss_after": None,
        "accuracy_after": None,
    }
    return report(round, **ordinary | values)


def run_of(total, *durations):
    lines = RoundLines(lambda: total, accumulate([5000, *durations]).__next__)
    lines.note_start()
    return lines


def test_an_ordinary_round_gets_one_line_once():
    lines = run_of(40, 200)
    assert lines.describe(finished(1), str) == [
        "round 1/40  loss 0.412  auc 0.810  3 of 3 sites  exchange 1.2 s  2 h 10 min left"
    ]
    assert lines.describe(finished(1), str) == []


def test_one_long_round_does_not_change_the_pace_and_the_last_names_the_model():
    lines = run_of(4, 600, 30_000, 600, 600)
    ends = [lines.describe(finished(n), str)[0].split("  ")[-1] for n in (1, 2, 3, 4)]
    assert ends == ["30 min left", "20 min left", "10 min left", "model abababab"]


def test_scores_give_way_to_the_loss_of_precision_and_of_privacy():
    scores = {f"f{n}": 0.5 for n in range(1, 20)}
    full = finished(1, scores_after=scores, is_exact=False, privacy=PrivacyLoss(2.001, 4, 1e-5, 1))
    assert run_of(9, 60).describe(full, str) == [
        "round 1/9  loss 0.412  f1 0.500  3 of 3 sites  lossy  epsilon 2.01  8 min left"
    ]


def test_a_second_line_says_what_was_amiss():
    short = finished(1, "missing", closed_by="deadline", values_cut=2)
    assert run_of(9, 60).describe(short, lambda peer: "east")[1:] == [
        "  the deadline passed; 2 of 3 counted (without east); "
        "2 values cut to federate.secure_range"
    ]


def test_the_loss_of_progress_is_shown_if_the_report_has_none():
    lines = run_of(9, 60, 60)
    lines.note_loss(1, 0.00002)
    assert "  loss 2e-05  " in lines.describe(finished(1, metrics={}), str)[0]
    assert "loss" not in lines.describe(finished(2, metrics={}), str)[0]


def test_a_long_line_keeps_the_accuracy_rather_than_a_second_loss():
    scores = {"eval_loss": 0.5, "eval_accuracy": 0.9}
    assert run_of(40, 200).describe(finished(1, scores_after=scores), str) == [
        "round 1/40  loss 0.412  eval_accuracy 0.900  3 of 3 sites  2 h 10 min left"
    ]


def test_the_statistics_of_trl_come_after_the_loss():
    scores = {"eval_loss": 0.5, "eval_entropy": 2.0, "eval_num_tokens": 800.0}
    [line] = run_of(40, 200).describe(finished(1, scores_after=scores), str)
    assert line.startswith("round 1/40  loss 0.412  eval_loss 0.500  ")


def test_a_site_that_is_meant_to_train_alone_reports_no_failure():
    solo = finished(1, closed_by="solo")
    assert "nothing was merged" in RoundLines(lambda: 9).describe(solo, str)[0]
    assert RoundLines(lambda: 9, is_networked=False).describe(solo, str) == [
        "round 1/9  loss 0.412  auc 0.810  alone"
    ]

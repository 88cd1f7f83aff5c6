"""What papers report: the costs of a target, the worst and the best peer, and what arrived."""

import math
from dataclasses import replace

import pytest

from p2pfl_torrent import ConfigError
from p2pfl_torrent.cli import main
from p2pfl_torrent.runlog.comparison.tables import (
    completeness_table,
    tables_of_extremes,
    target_table,
)
from p2pfl_torrent.runlog.comparison.targets import parse_target
from p2pfl_torrent.runlog.comparison.variants import compare_runs
from tests.runlog.page import written_runs
from tests.runlog.page.test_comparison import a_run, rows_of


@pytest.fixture
def scored_run(tmp_path, monkeypatch):
    """Write a run of two peers, given their accuracies in each round. The loss is the rest to 1."""
    usual = written_runs._report

    def write(seed, codec, accuracies, next_round=0, **written):
        def report(run, round, number, *others):
            value = accuracies[round - 1][number - 1]
            found = usual(run, round, number, *others)
            if number == 2 and next_round:
                found = replace(found, next_round=next_round)
            return replace(found, accuracy_after=value, loss_after=1 - value)

        monkeypatch.setattr(written_runs, "_report", report)
        return a_run(tmp_path / f"{codec}{seed}", seed, codec, **written)

    return write


def alike(*accuracies):
    return [(each, each) for each in accuracies]


@pytest.mark.parametrize("text", ["accuracy=0.75", "75%", " Accuracy >= .75", "loss=0.25"])
def test_a_variant_counts_until_the_first_round_with_the_target(text, scored_run):
    runs = [
        scored_run(1, "none", alike(0.75, 0.5, 0.9)),
        scored_run(2, "none", alike(0.1, 0.2, 0.8)),
        scored_run(3, "none", alike(0.1, 0.2, 0.3)),
        scored_run(1, "topk", alike(0.1, 0.2, 0.7)),
    ]
    comparison = compare_runs(runs)
    rows = target_table(comparison, parse_target(text, comparison)).rows
    assert rows[0][1:3] == ["2 of 3", "2.0 ± 1.4"]
    assert rows[0][4] == "2.5 MB ± 1.7 MB"  # 1.2 MB in each round, and 0.1 MB twice in the first
    assert rows[1][1:] == ["0 of 1", "not reached", "not reached", "not reached"]
    assert not [*tables_of_extremes(comparison), *completeness_table(comparison).rows]


def test_the_worst_peer_has_the_lowest_accuracy_and_the_highest_loss(scored_run):
    run = scored_run(1, "none", [(0.9, 0.1), (0.5, 0.5), (0.6, 0.8)], mode="neighbour")
    comparison = compare_runs([run])
    assert comparison.scores == ["accuracy", "loss"]
    accuracy, loss = tables_of_extremes(comparison)
    assert accuracy[1] == ["variant", "worst peer", "mean", "best peer"]
    assert accuracy[2][0][1:] == ["0.600", "0.700", "0.800"]
    assert loss[2][0][1:] == ["0.400", "0.300", "0.200"]
    [curve] = comparison.variants[0].runs
    assert parse_target("accuracy=0.5", comparison).costs(curve)["round"] == 1
    assert parse_target("accuracy of the worst peer=0.5", comparison).costs(curve)["round"] == 2


def test_a_peer_that_skips_rounds_still_counts_as_the_worst(scored_run):
    # Its log ends after round 1, whose report says that it continues with round 3.
    run = scored_run(1, "none", [(0.9, 0.1)] * 3, next_round=3, mode="neighbour", killed={2: 2})
    worst = compare_runs([run]).variants[0].by_round("accuracy of the worst peer")
    assert [spread.mean for spread in worst.values()] == [0.1, 0.1, 0.9]


def test_a_variant_shows_the_share_that_arrived(scored_run):
    starved = frozenset((round, peer) for round in (1, 2, 3) for peer in (1, 2))
    runs = [
        scored_run(1, "none", alike(0, 0, 0), starved=starved),
        scored_run(1, "topk", alike(0, 0, 0)),
    ]
    rows = completeness_table(compare_runs(runs)).rows
    assert [row[1] for row in rows] == ["50.0 %", "100.0 %"]


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("accuracy", "write it like accuracy=0.9"),
        ("accuracy>0.9", "write it like"),
        ("accuracy=nan", "write it like"),
        ("auc=0.9", "one of 'accuracy', 'loss'"),
        ("reward=2", "'reward>=2' or 'reward<=2'"),
    ],
)
def test_a_wrong_target_is_refused(text, sentence, scored_run):
    comparison = compare_runs([scored_run(1, "none", alike(0, 0, 0))])
    with pytest.raises(ConfigError, match=sentence):
        parse_target(text, replace(comparison, scores=[*comparison.scores, "reward"]))


@pytest.mark.first_level
@pytest.mark.thorough
def test_the_command_writes_targets_and_extremes_also_for_one_run(scored_run, tmp_path, capsys):
    run = scored_run(1, "none", [(0.1, 0.1), (0.6, 0.8), (0.9, math.nan)], mode="neighbour")
    out = tmp_path / "out"
    assert main(["report", str(run), "--target", "0.6", "--target", "1", "--out", str(out)]) == 0
    for shown in (capsys.readouterr().out, (out / "report.html").read_text()):
        assert "not reached" in shown
        assert "worst peer" in shown
    reached, missed = rows_of((out / "targets.csv").read_bytes())
    second = rows_of((out / "runs.csv").read_bytes())[1]
    assert [reached[cost] for cost in ("round", "seconds", "bytes")] == [
        second[cost] for cost in ("round", "seconds", "bytes")
    ]
    assert (missed["target"], missed["round"]) == ("accuracy >= 1", "")
    assert second["accuracy of the worst peer"] == "0.6"
    assert (out / "accuracy_worst-by-round.svg").exists()

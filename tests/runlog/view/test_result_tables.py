"""The tables at the end of a run."""

from dataclasses import replace

from p2pfl_torrent.cli.demo_result import BaselineAccuracies, accuracy_table
from p2pfl_torrent.runlog.view.terminal_tables import rounds_table
from tests.runlog.view.swarms import drawn, owners, report, run_of


def test_the_table_of_rounds_shows_whether_the_models_are_equal() -> None:
    rows = run_of([report(1), report(1)], [report(2), report(2, "cd"), report(2)])
    lines = drawn(rounds_table(rows), 100)
    assert "abababab all 2 equal" in lines[1]
    assert "abababab x2, cdcdcdcd x1" in lines[2]
    assert "equal" not in lines[2]


def test_a_peer_that_has_downloaded_the_last_model_counts_among_its_holders() -> None:
    rounds = [[report(round, f"0{round}")] * 2 for round in (1, 2, 3)]
    rounds[0].append(report(1, "03", closed_by="late", next_round=4))
    _, first, _, last, caption = drawn(rounds_table(run_of(*rounds)), 100)
    assert first.endswith("01010101 all 2 equal")
    assert last.endswith("03030303 all 3 equal")
    assert "skipped" in caption


def test_a_round_without_an_exchange_is_not_shown_as_incomplete() -> None:
    solo = report(1, completeness=0.0, viable=False, closed_by="solo")
    _, line = drawn(rounds_table(run_of([solo])), 100)[:2]
    assert "%" not in line


def test_the_table_of_rounds_counts_merged_updates_if_some_are_missing() -> None:
    lacking = report(1, owners=owners("complete", "complete", "absent"), expected=3)
    header, line = (t.split() for t in drawn(rounds_table(run_of([lacking])), 100)[:2])
    assert line[header.index("counted")] == "2/3"
    whole = report(1, owners=owners("complete", "complete"), expected=2)
    assert "counted" not in drawn(rounds_table(run_of([whole])), 100)[0]


def test_without_scores_a_round_shows_the_training_loss() -> None:
    unscored = dict.fromkeys(("accuracy_before", "accuracy_after", "loss_before", "loss_after"))
    rows = run_of([report(1, metrics={"loss": 0.25}, **unscored)])
    header, line = drawn(rounds_table(rows), 100)[:2]
    assert header.index("loss") == line.index("0.250")
    assert "->" not in line


def test_the_comparison_ends_with_the_means_and_the_accuracy_on_all_data() -> None:
    last = report(1, accuracy_before=0.9, accuracy_after=0.95)
    peers = list(run_of([last, last]).peers.values())
    lines = drawn(accuracy_table(peers, BaselineAccuracies((0.6, 0.8), 0.97)), 80)
    assert lines[-2].split() == ["mean", "0.700", "0.900", "0.950"]
    assert lines[-1].split() == ["all", "data", "in", "one", "place", "0.970"]


def test_the_table_of_rounds_counts_the_updates_in_the_model_of_most_peers() -> None:
    most = report(1, owners=owners("complete", "complete", "missing"), expected=3)
    late = report(1, "cd", owners=owners("complete", "complete", "complete"), expected=3)
    assert " 2/3 " in drawn(rounds_table(run_of([most, most, late])), 100)[1]


def test_a_round_without_a_validation_shows_no_training_loss_among_test_losses() -> None:
    unscored = dict.fromkeys(("accuracy_before", "accuracy_after", "loss_before", "loss_after"))
    trained = replace(report(1), metrics={"loss": 9.125}, **unscored)
    validated = replace(trained, round=2, loss_before=0.5, loss_after=0.25)
    text = "".join(drawn(rounds_table(run_of([trained], [validated])), 100))
    assert "0.250" in text
    assert "9.125" not in text


def test_the_final_model_has_a_row_of_its_own() -> None:
    common = report(1, accuracy_after=0.9)
    run = run_of([common, report(1, "cd", accuracy_after=0.5)], [common, common])
    _, last, final = drawn(rounds_table(run), 100)
    assert "-> 0.700  abababab x1, cdcdcdcd x1" in last
    assert final.split() == ["final", "0.900", "abababab", "all", "2", "equal"]
    assert run.means("accuracy", "after") == {1: 0.7}

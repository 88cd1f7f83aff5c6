"""The live view is true in every mode."""

from dataclasses import replace

from p2pfl_torrent.runlog.view.frame import live_frame
from p2pfl_torrent.runlog.view.terminal_tables import rounds_table
from p2pfl_torrent.statistics import Joined, RoundFinished
from tests.runlog.view.swarms import IDS, a_swarm, drawn, owners, report, run_of, snapshot

UNSCORED = dict.fromkeys(("loss_before", "loss_after", "accuracy_before", "accuracy_after"))


def swarm_in(mode, chunks="..++####", **values):
    swarm = a_swarm()
    for index, label in enumerate(swarm.peers):
        swarm.handle_event(label, Joined("f" * 64, IDS[index], 1, 6, mode))
        usual = snapshot(index)
        progress = tuple(replace(update, chunks=chunks) for update in usual.progress)
        swarm.update_statistics(label, replace(usual, mode=mode, progress=progress, **values))
    return swarm


def view(swarm):
    return drawn(live_frame(swarm, 80, 24), 80)


def test_in_reduce_the_bar_shows_the_averages():
    lines = view(swarm_in("reduce", "--##----", completeness=0.0))
    assert "mode reduce" in lines[0]
    assert lines[1].startswith("Leads average")
    assert "·············   0%" in lines[4]
    assert not any("chunks of round" in line for line in lines)


def test_a_finished_peer_is_at_100_percent():
    assert "100%" in view(swarm_in("reduce", round=9, phase="seeding", completeness=0.0))[4]


def test_chunks_that_nobody_wants_are_not_missing():
    assert "█" * 10 in view(swarm_in("fragment", "--##--##"))[4]


def test_a_peer_waits_only_for_the_members_that_it_needs():
    swarm = swarm_in("neighbour", "########", waiting_for=(IDS[5],))
    assert view(swarm)[1].startswith("The round waits for")
    swarm.update_statistics("peer-1", replace(snapshot(0), mode="neighbour"))
    assert view(swarm)[1].startswith("Each peer fetches its neighbours' updates")


def test_a_narrow_view_has_the_learning_curve():
    swarm = swarm_in("swarm")
    swarm.handle_event("peer-1", RoundFinished(report(2)))
    assert "merged" not in view(swarm)[11]  # the others have not finished the second round
    for label in swarm.peers:
        swarm.handle_event(label, RoundFinished(report(2, owners=owners("complete", round=2))))
    assert "accuracy: merged, own (dotted)" in view(swarm)[11]


def test_without_evaluate_the_curve_shows_the_training_loss():
    swarm = run_of([report(1, **UNSCORED)] * 6)
    for label in swarm.peers:
        for round in (1, 2):
            finished = report(round, metrics={"loss": 4 / round}, **UNSCORED)
            swarm.handle_event(label, RoundFinished(finished))
    lines = view(swarm)
    assert lines[11].startswith("loss in rounds 1-2: own")
    assert lines[12].startswith("4.000")


def test_the_view_shows_how_deep_each_progressive_update_has_counted():
    swarm = swarm_in("reduce")
    assert "depth" not in view(swarm)[3]
    for peer in swarm.peers.values():
        peer.joined = replace(peer.joined, settings={"chunk.compression": "progressive"})
    depths = zip(owners(*["complete"] * 6), (0.002, 0.091, 1.0, 0.091, 0.091, 0.25), strict=True)
    finished = report(2, owners=tuple(replace(own, depth=depth) for own, depth in depths))

    for label in swarm.peers:
        swarm.handle_event(label, RoundFinished(finished))

    lines = view(swarm)
    assert "depth" in lines[4]
    assert all(text in lines[5 + k] for k, text in enumerate(("0.2%", "9.1%", "exact")))
    assert "updates counted with 0.2% to 100% of their bytes" in lines[2]


def test_collecting_is_the_first_half_of_the_bar():
    collecting = {"completeness": 0.0, "bytes_collected": 600, "bytes_to_collect": 1000}
    swarm = swarm_in("reduce", "--#+----", **collecting)
    assert "  30%" in view(swarm)[4]
    swarm.update_statistics(
        "peer-1", replace(swarm.peers["peer-1"].snapshot, bytes_to_collect=9000)
    )
    assert "  30%" in view(swarm)[4]
    assert (
        "  80%"
        in view(
            swarm_in(
                "reduce", "--##----", **collecting | {"completeness": 0.6, "bytes_collected": 1000}
            )
        )[4]
    )
    assert replace(snapshot(0), **collecting, waiting_for=tuple(IDS[1:5])).exchange_share == 0.06


def test_every_score_and_shared_metric_is_shown():
    swarm, usual = (
        swarm_in("reduce"),
        ("accuracy_before", "accuracy_after", "loss_before", "loss_after"),
    )
    scores = {"scores_before": {"auc": 0.5}, "scores_after": {"auc": 0.75}, **dict.fromkeys(usual)}
    finished = report(2, shared_metrics={"dice": 0.25}, best_round=1, **scores)
    said = [
        line for label in swarm.peers for line in swarm.handle_event(label, RoundFinished(finished))
    ]
    facts = "auc 0.500 -> 0.750, shared dice 0.250, best round 1"
    assert facts in said[-1]
    assert "auc 0.750  shared dice 0.250  best round 1" in str(finished)
    lines = drawn(live_frame(swarm, 160, 24), 160)
    assert lines[2] == "Round 2: shared dice 0.250, best round 1."
    assert (lines[4].split()[-1], lines[5].split()[-1]) == ("auc", "0.750")


def test_line_and_view_say_whether_the_average_was_exact():
    swarm = swarm_in("reduce")
    exact = report(2, owners=owners("complete", "complete"), is_exact=True)
    assert "lossy" not in str(exact)
    assert "lossy" in str(replace(exact, is_exact=False))
    layered = tuple(replace(own, depth=0.09) for own in exact.owners)
    lossy = replace(exact, owners=layered, is_exact=False)
    said = [
        line for label in swarm.peers for line in swarm.handle_event(label, RoundFinished(lossy))
    ]
    facts = "lossy average, updates counted with 9.0% of their bytes"
    assert facts in said[-1]
    assert view(swarm)[2] == f"Round 2: {facts}."
    assert "9.0% of bytes" in drawn(rounds_table(run_of([lossy])), 100)[1]


def test_a_round_takes_one_line_in_80_columns() -> None:
    layered = tuple(replace(own, depth=0.09) for own in owners("complete", "complete"))
    lossy = report(2, owners=layered, is_exact=False, expected=10, completeness=0.9)
    _, row = drawn(rounds_table(run_of([lossy] * 10)), 80)
    assert "9.0% of bytes" in row
    assert row.rstrip().endswith("all 10 equal")


def test_the_header_says_what_protects_the_updates():
    swarm = swarm_in("reduce")
    assert "secure sums" not in view(swarm)[0]
    for peer in swarm.peers.values():
        peer.joined = replace(
            peer.joined,
            settings={"federate.secure_sums": "True", "privacy.noise_multiplier": "1.0"},
        )
    assert drawn(live_frame(swarm, 60, 24), 60)[0].endswith("secure sums with noise")

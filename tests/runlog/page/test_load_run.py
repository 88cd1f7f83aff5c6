"""The sentences of a report, for runs that ended, were killed or have damaged logs."""

import re
import time
from dataclasses import replace
from pathlib import Path

import pytest

from p2pfl_torrent.core.round_report import PrivacyLoss
from p2pfl_torrent.core.user_events import Left, Participation, RoundFinished
from p2pfl_torrent.runlog import EVENTS, RunLogError, RunLogWriter
from p2pfl_torrent.runlog.fleet_files import FAULTS, NoRunError
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.history.fleet import FleetEvent
from p2pfl_torrent.runlog.history.tables import attendance_table, rounds_by_member
from p2pfl_torrent.runlog.history.traffic import Sample
from p2pfl_torrent.runlog.page.plots import create_plots
from p2pfl_torrent.runlog.page.run_page import traffic_table
from p2pfl_torrent.runlog.run_reader import load_run
from p2pfl_torrent.statistics import (
    BytesByPurpose,
    Joined,
    RoundStarted,
    SiteRow,
    SitesChanged,
    SiteTable,
)
from p2pfl_torrent.wording import in_rounds, ranges
from tests.runlog.page.written_runs import BEGAN, Written, peer_id, write_demo, write_run
from tests.runlog.view.swarms import IDS, snapshot


def says(run_summary, beginning):
    return any(each.startswith(beginning) for each in Findings(run_summary).sentences)


def test_a_run_without_problems(tmp_path: Path) -> None:
    run_summary = load_run(write_demo(tmp_path, Written()))
    assert Findings(run_summary).headline == "3 rounds by 4 peers, all complete."
    learnt, same = Findings(run_summary).sentences
    assert learnt.startswith("Accuracy was 0.642 after round 1 and 0.816 after round 3; the peers'")
    assert same == "All 4 peers hold the same model after round 3."


def test_a_site_that_trained_from_another_model_is_a_finding(tmp_path: Path) -> None:
    directory = write_run(tmp_path, Written())
    counts = {peer_id(number): 3 for number in range(1, 5)}
    with RunLogWriter(directory / "peers/peer-1/run", clock=lambda: BEGAN) as log:
        log.write(Participation(3, counts, {peer_id(4): 2}, advice="Wait longer."), BEGAN + 40)
    assert (
        "Some training may have been lost: peer-4 trained from another model in 2 rounds. "
        "Wait longer."
    ) in Findings(load_run(directory)).main


def test_missing_updates_are_described(tmp_path: Path) -> None:
    run = Written(rounds=5, absent=frozenset({(2, 3), (4, 3), (5, 3)}))
    sentences = Findings(load_run(write_demo(tmp_path, run))).sentences
    [sentence] = [each for each in sentences if "waited" in each]
    assert re.fullmatch(
        r"Nothing from peer-3 arrived in time in rounds 2 and 4-5, although the others waited up "
        r"to [3-7]\.\d+ s\.",
        sentence,
    )


def test_a_site_is_not_waited_for_only_if_the_round_ended_at_once(tmp_path: Path) -> None:
    run = load_run(write_demo(tmp_path, Written(rounds=1, absent=frozenset({(1, 3)}))))
    for peer in run.peers.values():
        peer.reports[1] = replace(peer.reports[1], exchange_seconds=0.01)
    assert "peer-3 was not waited for in round 1." in Findings(run).sentences


def test_a_late_sites_own_page_does_not_guess_whether_the_others_waited(tmp_path: Path) -> None:
    write_demo(tmp_path, Written(rounds=1, absent=frozenset({(1, 3)})))
    others = load_run(tmp_path).peers["peer-1"].reports[1]
    run = load_run(tmp_path / "peer-3")
    run.peers["peer-3"].reports[1] = replace(others, peer=peer_id(3), exchange_seconds=0.01)
    assert "Nothing from peer-3 arrived in time in round 1." in Findings(run).sentences


def test_rounds_that_a_site_has_caught_up_on_are_unknown(tmp_path: Path) -> None:
    run = load_run(write_demo(tmp_path, Written(peers=2, rounds=4)) / "peer-1")
    reports = run.peers["peer-1"].reports
    reports[2] = replace(reports.pop(3), round=2, closed_by="late", owners=())
    assert Findings(run).headline.endswith(
        "peers, with no record of whose updates counted in rounds 2-3."
    )
    assert attendance_table(rounds_by_member(run)).rows[0] == (
        "peer-1",
        "1 and 4; unknown: 2-3",
        "",
    )


def test_a_round_whose_reports_a_kill_has_lost_is_unknown(tmp_path: Path) -> None:
    run = load_run(write_demo(tmp_path, Written(peers=2)))
    for peer in run.peers.values():
        del peer.reports[1], peer.rounds[1]
    assert attendance_table(rounds_by_member(run)).rows[0] == ("peer-1", "2-3; unknown: 1", "")


def test_a_dropped_update_belongs_to_the_round_of_its_training(tmp_path: Path) -> None:
    late = frozenset({(1, 3)})
    sentences = Findings(
        load_run(write_demo(tmp_path, Written(absent=late, dropped=late)))
    ).sentences
    [sentence] = [each for each in sentences if "peer-3" in each]
    assert sentence.startswith("Nothing from peer-3 arrived in time in round 1,")


def test_an_update_that_was_merged_in_a_later_round_is_shown_as_counted(tmp_path: Path) -> None:
    run = Written(absent=frozenset({(1, 3), (3, 3)}), late=frozenset({(1, 3)}))
    run_summary = load_run(write_demo(tmp_path, run))
    rows = attendance_table(rounds_by_member(run_summary)).rows
    assert rows[2] == ("peer-3", "2; late: 1", "3: did not arrive in time")
    sentence = "What peer-3 trained in round 1 counted in a later round, with less weight."
    assert sentence in Findings(run_summary).sentences


def test_waiting_for_an_update_that_never_came_is_not_blamed_on_a_link(tmp_path: Path) -> None:
    run_summary = load_run(
        write_demo(tmp_path, Written(rounds=1, absent=frozenset({(1, 4), (2, 3)})))
    )
    del run_summary.peers["peer-4"].reports[1]  # it was still training
    for label in ("peer-1", "peer-2", "peer-3"):
        rounds = run_summary.peers[label].rounds
        report = replace(rounds[1].report, completeness=1.0)
        rounds[1] = replace(rounds[1], report=report)
    assert not [each for each in Findings(run_summary).sentences if "slow" in each]


def test_a_peer_is_not_named_among_those_that_lacked_it(tmp_path: Path) -> None:
    run_summary = load_run(
        write_demo(tmp_path, Written(rounds=1, absent=frozenset({(1, 4), (2, 3)})))
    )
    # In the mode reduce, a late peer downloads the same averages, and reports itself as missing.
    run_summary.peers["peer-4"].reports[1] = run_summary.peers["peer-1"].reports[1]
    assert says(run_summary, "Nothing from peer-4 arrived in time in round 1,")


def test_a_peer_that_caught_up_with_the_final_model_is_counted_as_having_it(tmp_path: Path) -> None:
    run_summary = load_run(write_demo(tmp_path, Written()))
    reports = run_summary.peers["peer-4"].reports
    reports[2] = replace(reports.pop(3), round=2, closed_by="late")
    assert "All 4 peers hold the same model after round 3." in Findings(run_summary).sentences


def test_a_peer_that_ended_early_is_not_counted_as_having_another_model(tmp_path: Path) -> None:
    sentences = Findings(load_run(write_demo(tmp_path, Written(killed={2: 2})))).sentences
    assert "All 3 peers that finished round 3 hold the same model." in sentences


def test_a_late_update_is_not_blamed_on_the_link(tmp_path: Path) -> None:
    late = frozenset({(1, 2)})
    sentences = Findings(
        load_run(write_demo(tmp_path, Written(partial=late, hurried=late)))
    ).sentences
    assert "Only a part of what peer-2 sent arrived in time in round 1." in sentences
    assert not [each for each in sentences if "slow" in each]


def test_the_link_with_most_of_the_missing_data_is_named(tmp_path: Path) -> None:
    run = Written(peers=8, rounds=3, starved=frozenset({(2, 2), (3, 2)}))
    [slow] = [
        each for each in Findings(load_run(write_demo(tmp_path, run))).sentences if "slow" in each
    ]
    assert slow.startswith("peer-2's link was slow when it received")
    assert ": the exchange ended too early in rounds 2-3. " in slow
    assert (
        9 < float(re.search(r"deadline to (\S+)", slow)[1]) < 20
    )  # half of the bytes arrived in 5 s
    sentences = Findings(load_run(tmp_path)).sentences
    assert not [each for each in sentences if "Only a part" in each or "cut short" in each]


def test_a_slow_upload_is_named(tmp_path: Path) -> None:
    run = Written(peers=5, rounds=2, partial=frozenset({(1, 4)}))
    [slow] = [
        each for each in Findings(load_run(write_demo(tmp_path, run))).sentences if "slow" in each
    ]
    assert slow.startswith("peer-4's link was slow when it sent")
    assert "the exchange ended too early in round 1. " in slow


def test_missing_members_are_in_the_headline_and_the_table(tmp_path: Path) -> None:
    run = Written(peers=8, rounds=4, cut_off=frozenset({(2, 4), (2, 5), (3, 4)}))
    run_summary = load_run(write_demo(tmp_path, run))
    assert Findings(run_summary).headline == (
        "4 rounds by 8 peers, 82.1% of the others' updates arrived in time: "
        "6 of 8 counted in round 2 (without peer-4 and peer-5); "
        "7 of 8 counted in round 3 (without peer-4)."
    )
    assert attendance_table(rounds_by_member(run_summary)).rows[2:5] == [
        ("peer-3", "1-4", ""),
        ("peer-4", "1 and 4", "2-3: took no part"),
        ("peer-5", "1 and 3-4", "2: took no part"),
    ]
    sentences = Findings(run_summary).sentences
    assert "peer-4 was alone in rounds 2-3: no other update was merged." in sentences
    assert not [each for each in sentences if "waited" in each]


def test_an_update_merged_only_by_neighbours_is_not_missing(tmp_path: Path) -> None:
    run_summary = load_run(write_demo(tmp_path, Written(peers=4, rounds=1)))
    ids = [peer.peer for peer in run_summary.peers.values()]
    for place, peer in enumerate(run_summary.peers.values()):
        near = tuple(
            own for own in peer.reports[1].owners if own.owner in ids[place - 1 : place + 1]
        )
        peer.reports[1] = replace(peer.reports[1], expected=0, owners=near)
    assert Findings(run_summary).headline == "1 round by 4 peers, all complete."


def test_a_second_report_of_the_last_round_is_that_of_the_final_model(tmp_path: Path) -> None:
    write_demo(tmp_path, Written(peers=2, rounds=1))
    before = load_run(tmp_path).peers["peer-1"].rounds[1]
    report = replace(before.report, model_hash="ef" * 32)
    with RunLogWriter(tmp_path / "peer-1") as log:
        log.write(RoundFinished(report), before.ended + 60)
    after = load_run(tmp_path).peers["peer-1"]
    assert (after.rounds[1], after.final.report, after.last_report) == (before, report, report)
    assert after.final.ended == pytest.approx(before.ended + 60)


def test_the_headline_names_the_worst_of_many_rounds(tmp_path: Path) -> None:
    cut_off = frozenset({(n, n) for n in range(1, 5)} | {(5, 1), (5, 2)})
    run_summary = load_run(write_demo(tmp_path, Written(peers=5, rounds=6, cut_off=cut_off)))
    assert Findings(run_summary).headline == (
        "6 rounds by 5 peers, 61.7% of the others' updates arrived in time: "
        "not all counted in 5 of them, fewest: "
        "3 of 5 counted in round 5 (without peer-1 and peer-2)."
    )


def test_members_that_never_joined_are_counted(tmp_path: Path) -> None:
    write_demo(tmp_path, Written(peers=2, rounds=1))
    for peer in ("peer-1", "peer-2"):
        log = tmp_path / peer / EVENTS
        log.write_text(log.read_text().replace('"expected":2', '"expected":4'))
    assert Findings(load_run(tmp_path)).headline == (
        "1 round by 2 peers, 33.3% of the others' updates arrived in time: "
        "2 of 4 counted in round 1 (without 2 that never joined)."
    )


def test_peers_with_the_same_problem_share_a_sentence(tmp_path: Path) -> None:
    absent = frozenset({(1, n) for n in range(1, 8)} | {(2, 7)})
    sentences = Findings(
        load_run(write_demo(tmp_path, Written(peers=9, rounds=2, absent=absent)))
    ).sentences
    assert [each.partition(",")[0] for each in sentences if "waited" in each] == [
        "Nothing from 6 peers arrived in time in round 1",
        "Nothing from peer-7 arrived in time in rounds 1-2",
    ]


def test_an_update_that_only_a_minority_lacks_has_counted(tmp_path: Path) -> None:
    run = load_run(write_demo(tmp_path, Written(rounds=1, starved=frozenset({(1, 2)}))))
    assert not says(run, "Only a part")
    assert says(run, "After round 1 the peers hold 2 different models.")


def test_many_problems_are_summarised(tmp_path: Path) -> None:
    absent = frozenset({(n, n) for n in range(1, 8)} | {(1, 7)})
    sentences = Findings(
        load_run(write_demo(tmp_path, Written(peers=8, rounds=7, absent=absent)))
    ).sentences
    [sentence] = [each for each in sentences if "too late" in each]
    assert sentence == ("7 peers were too late in one round or more, most often peer-7 (2 rounds).")


def test_a_killed_run_with_damaged_logs(tmp_path: Path) -> None:
    write_demo(tmp_path, Written(killed={1: 2, 2: 2, 3: 2, 4: 2}))
    with (tmp_path / "peer-1" / EVENTS).open("ab") as file:
        file.write(b'{"t":17974871')
    with (tmp_path / "peer-2" / EVENTS).open("ab") as file:
        file.write(b"\0\0\0\n")
    run_summary = load_run(tmp_path)
    assert Findings(run_summary).headline == "1 round by 4 peers, all complete."
    sentences = Findings(run_summary).sentences
    assert "The logs of peer-1, peer-2, peer-3 and peer-4 break off in round 2." in sentences
    assert "Skipped 1 line of the logs that could not be read." in sentences


@pytest.mark.parametrize(("age", "is_running"), [(5, True), (100, False)])
def test_a_site_runs_while_it_writes_its_statistics(tmp_path, age, is_running):
    written = time.time() - age
    table = SiteTable("s", IDS[0], written, 1, None, (SiteRow(IDS[0], "north", "waiting"),))
    with RunLogWriter(tmp_path, clock=lambda: written - 44) as log:
        log.write(Joined("f" * 64, IDS[0], 1, 2, names={IDS[0]: "north"}))
        log.write(RoundStarted(2, "ab" * 32, 2))
        log.write_statistics(replace(snapshot(0), sites=table))
    run = load_run(tmp_path)
    assert run.peers["north"].has_ended != is_running
    assert run.ended - run.began == pytest.approx(44, abs=0.01)
    assert ("The log of north breaks off in round 2." in Findings(run).sentences) != is_running


def test_a_fleet_with_faults(tmp_path: Path) -> None:
    faults = (
        FleetEvent(3.0, "freeze", "froze peer-2", "faults[1]", ("peer-2",)),
        FleetEvent(15.0, "freeze", "woke peer-2", "faults[1]", ("peer-2",), ends=True),
        FleetEvent(16.0, "kill", "killed peer-4", "faults[2]", ("peer-4",)),
        FleetEvent(17.0, "disk_full", "has no disk", "faults[3]", ("peer-1",), ok=False),
    )
    run = Written(killed={4: 2}, faults=faults)
    run_summary = load_run(write_run(tmp_path, run))
    assert (run_summary.name, run_summary.topology, run_summary.total_rounds) == (
        "attic",
        "mesh of 3",
        3,
    )
    assert "Faults: peer-2 (frozen for 12 s), peer-4 (killed)." in Findings(run_summary).sentences
    assert "peer-4 was killed in round 2 and not started again." in Findings(run_summary).sentences
    assert run_summary.peers["peer-2"].seat.down == 5e5


def test_a_changed_clock_does_not_affect_the_length_of_the_run(tmp_path: Path) -> None:
    skew = FleetEvent(3.0, "clock_skew", "set peer-2's clock", "faults[1]", ("peer-2",))
    write_run(tmp_path, Written(faults=(skew,)))
    with RunLogWriter(tmp_path / "peers/peer-2/run") as log:
        log.write(Left("finished"), BEGAN + 86400)
    run_summary = load_run(tmp_path)
    assert 20 < run_summary.ended - run_summary.began < 40


def test_a_damaged_event_of_a_fleet_is_skipped(tmp_path: Path) -> None:
    write_run(tmp_path, Written(faults=(FleetEvent(3.0, "kill", "", "faults[1]", ("peer-2",)),)))
    with (tmp_path / FAULTS).open("ab") as file:
        file.write(b'{"t":\n')
    run_summary = load_run(tmp_path)
    assert run_summary.unreadable_lines == 1
    assert [fault.what for fault in run_summary.faults] == ["kill"]


def test_counts_continue_after_a_restart(tmp_path: Path) -> None:
    write_demo(tmp_path, Written(peers=2, rounds=1))
    with RunLogWriter(tmp_path / "peer-1") as log:
        log.write_sample(Sample(BEGAN + 50, 2, 1000, 10, 0, 0, 0.05))
    *_, before, after = load_run(tmp_path).peers["peer-1"].traffic.chunks
    assert after - before == 1000


def test_traffic_by_purpose_adds_up_over_peers_and_restarts(tmp_path: Path) -> None:
    for label, counts in (("peer-1", (1000, 3000, 2000, 1000)), ("peer-2", (2000,))):
        with RunLogWriter(tmp_path / label) as log:
            log.write(Left("finished"), BEGAN)
            for second, count in enumerate(counts):
                sent = BytesByPurpose(total=4 * count, record=count, other=3 * count)
                received = BytesByPurpose(total=500, record=500)
                log.write_sample(
                    Sample(
                        BEGAN + second, 1, 0, 0, 0, 0, 0.5, traffic_down=received, traffic_up=sent
                    )
                )
    assert ("record", "8.0 kB", "25.0%", "6.0 kB", "2.0 kB") in traffic_table(
        load_run(tmp_path)
    ).rows


def test_logs_without_traffic_by_purpose_get_no_such_table(tmp_path: Path) -> None:
    write_demo(tmp_path, Written(peers=2, rounds=1))
    assert traffic_table(load_run(tmp_path)).rows == []


def test_relayed_traffic_is_described(tmp_path: Path) -> None:
    with RunLogWriter(tmp_path / "peer-1") as log:
        log.write(Left("finished"), BEGAN)
        log.write_sample(Sample(BEGAN, 1, 3900, 0, 100, 0, 0.5, relayed_down=1000))
    expected = "1.0 kB went through relays, at most 25% of the traffic."
    assert expected in Findings(load_run(tmp_path)).sentences


def test_a_peer_that_never_joined(tmp_path: Path) -> None:
    with RunLogWriter(tmp_path / "peer-1") as log:
        log.write(Left("No bootstrap peer answers."), BEGAN)
    run_summary = load_run(tmp_path)
    assert Findings(run_summary).headline == "1 peer, and no round was finished."
    assert Findings(run_summary).sentences == ["peer-1 never joined: No bootstrap peer answers."]
    assert run_summary.ended == run_summary.began
    assert create_plots(run_summary) == []


def test_a_directory_without_events_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(NoRunError, match="is not a run directory"):
        load_run(tmp_path)
    (tmp_path / EVENTS).write_bytes(b"")
    with pytest.raises(NoRunError, match="has no events yet"):
        load_run(tmp_path)
    (tmp_path / EVENTS).write_bytes(b'{"t":1,"event":"LogOpened","schema":9}\n')
    with pytest.raises(RunLogError, match="update this one"):
        load_run(tmp_path)


def test_consecutive_rounds_are_listed_as_ranges() -> None:
    assert [ranges(each) for each in ([4], [1, 2, 3], [9, 4, 5, 7])] == ["4", "1-3", "4-5, 7 and 9"]
    assert in_rounds([4, 5, 9]) == "in rounds 4-5 and 9"
    assert in_rounds(range(3, 100, 2)) == "in 49 rounds from 3 to 99"


def test_the_privacy_loss_and_incomplete_secure_sums_are_stated(tmp_path: Path) -> None:
    run = load_run(write_demo(tmp_path, Written()))
    first, second, *_ = run.peers.values()
    for number in (2, 3):
        done, loss = first.rounds[number], PrivacyLoss(1.231, 2.5, 1e-5, number)
        report = replace(done.report, privacy=loss, unsummed=(second.peer,), values_cut=number - 2)
        report = replace(report, rounded_to_zero=number == 2)
        run.handle_event(first.label, RoundFinished(report), done.ended)
    assert Findings(run).sentences[2:] == [
        "Privacy loss after 3 updates: epsilon 1.24 for a site's contribution, 2.50 for any change "
        "of its records, with delta 1e-05.",
        "Warning: in rounds 2-3, sums lacked peer-2, and comparing sums with and without a member "
        "can reveal its update.",
        "Changes of peer-1 were cut in round 3: raise federate.secure_range.",
        "Most changes of peer-1 were rounded to 0 in round 2: lower federate.secure_range.",
    ]


def test_a_page_opens_with_the_result_and_a_few_findings_of_different_kinds(tmp_path) -> None:
    faults = Written(killed={2: 2, 3: 3}, absent=frozenset({(1, 4), (2, 3)}))
    run = load_run(write_demo(tmp_path, faults))
    main = Findings(run).main

    assert main[0].startswith("Accuracy was")
    assert 3 <= len(main) <= 5
    assert set(main) < set(Findings(run).sentences)


def test_a_site_that_was_down_during_agree_has_waited_for_nobody_meanwhile(tmp_path: Path) -> None:
    write_demo(tmp_path, Written(peers=2))
    folder = tmp_path / "peer-1"
    rounds = (folder / EVENTS).read_bytes()
    (folder / EVENTS).unlink()
    own = SiteRow(peer_id(1), state="agreeing")
    missing = SiteRow(peer_id(2), state="missing", is_awaited=True)
    present = SiteRow(peer_id(2), state="agreeing")
    with RunLogWriter(folder, clock=lambda: BEGAN) as log:
        for earlier, rows in (50_000, (own, missing)), (100, (own, missing)), (10, (present,)):
            log.write(SitesChanged(SiteTable(peer=own.peer, rows=rows)), BEGAN - earlier)
    with (folder / EVENTS).open("ab") as file:
        file.write(rounds)

    (peer,) = load_run(folder).peers.values()

    assert peer.transfers.holdups == {(peer_id(2), "missing"): 90}

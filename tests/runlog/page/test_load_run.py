"""The sentences of a report, for runs that ended, were killed or have damaged logs."""

from __future__ import annotations

import re
import time
from dataclasses import replace
from pathlib import Path

import pytest

from p2pfl_torrent.core.round_report import PrivacyLoss
from p2pfl_torrent.core.user_events import Left, Participation, RoundFinished
from p2pfl_torrent.runlog import EVENTS, RunLogError, RunLogWriter, Sample
from p2pfl_torrent.runlog.fleet_files import FAULTS, FleetEvent, NoRunError
from p2pfl_torrent.runlog.page.connection_table import connection_rows
from p2pfl_torrent.runlog.page.highlights import findings, headline, highlights
from p2pfl_torrent.runlog.page.html_page import create_plots
from p2pfl_torrent.runlog.page.load_run import load_run
from p2pfl_torrent.runlog.page.round_attendance import (
    attendance_rows,
    rounds_by_member,
)
from p2pfl_torrent.runlog.page.run_summary import MAX_POINTS, DownsampledSeries
from p2pfl_torrent.runlog.page.traffic_table import traffic_rows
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
    return any(each.startswith(beginning) for each in highlights(run_summary))


def test_a_run_without_problems(tmp_path: Path) -> None:
    run_summary = load_run(write_demo(tmp_path, Written()))
    assert headline(run_summary) == "3 rounds by 4 peers, all complete."
    learnt, same = highlights(run_summary)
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
    ) in findings(load_run(directory))[0]


def test_missing_updates_are_described(tmp_path: Path) -> None:
    run = Written(rounds=5, absent=frozenset({(2, 3), (4, 3), (5, 3)}))
    sentences = highlights(load_run(write_demo(tmp_path, run)))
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
    assert "peer-3 was not waited for in round 1." in highlights(run)


def test_a_late_sites_own_page_does_not_guess_whether_the_others_waited(tmp_path: Path) -> None:
    write_demo(tmp_path, Written(rounds=1, absent=frozenset({(1, 3)})))
    others = load_run(tmp_path).peers["peer-1"].reports[1]
    run = load_run(tmp_path / "peer-3")
    run.peers["peer-3"].reports[1] = replace(others, peer=peer_id(3), exchange_seconds=0.01)
    assert "Nothing from peer-3 arrived in time in round 1." in highlights(run)


def test_rounds_that_a_site_has_caught_up_on_are_unknown(tmp_path: Path) -> None:
    run = load_run(write_demo(tmp_path, Written(peers=2, rounds=4)) / "peer-1")
    reports = run.peers["peer-1"].reports
    reports[2] = replace(reports.pop(3), round=2, closed_by="late", owners=())
    assert headline(run).endswith("peers, with no record of whose updates counted in rounds 2-3.")
    assert attendance_rows(rounds_by_member(run))[0] == ("peer-1", "1 and 4; unknown: 2-3", "")


def test_a_round_whose_reports_a_kill_has_lost_is_unknown(tmp_path: Path) -> None:
    run = load_run(write_demo(tmp_path, Written(peers=2)))
    for peer in run.peers.values():
        del peer.reports[1], peer.rounds[1]
    assert attendance_rows(rounds_by_member(run))[0] == ("peer-1", "2-3; unknown: 1", "")


def test_a_dropped_update_belongs_to_the_round_of_its_training(tmp_path: Path) -> None:
    late = frozenset({(1, 3)})
    sentences = highlights(load_run(write_demo(tmp_path, Written(absent=late, dropped=late))))
    [sentence] = [each for each in sentences if "peer-3" in each]
    assert sentence.startswith("Nothing from peer-3 arrived in time in round 1,")


def test_an_update_that_was_merged_in_a_later_round_is_shown_as_counted(tmp_path: Path) -> None:
    run = Written(absent=frozenset({(1, 3), (3, 3)}), late=frozenset({(1, 3)}))
    run_summary = load_run(write_demo(tmp_path, run))
    rows = attendance_rows(rounds_by_member(run_summary))
    assert rows[2] == ("peer-3", "2; late: 1", "3: did not arrive in time")
    sentence = "What peer-3 trained in round 1 counted in a later round, with less weight."
    assert sentence in highlights(run_summary)


def test_waiting_for_an_update_that_never_came_is_not_blamed_on_a_link(tmp_path: Path) -> None:
    run_summary = load_run(
        write_demo(tmp_path, Written(rounds=1, absent=frozenset({(1, 4), (2, 3)})))
    )
    del run_summary.peers["peer-4"].reports[1]  # it was still training
    for label in ("peer-1", "peer-2", "peer-3"):
        rounds = run_summary.peers[label].rounds
        report = replace(rounds[1].report, completeness=1.0)
        rounds[1] = replace(rounds[1], report=report)
    assert not [each for each in highlights(run_summary) if "slow" in each]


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
    assert "All 4 peers hold the same model after round 3." in highlights(run_summary)


def test_a_peer_that_ended_early_is_not_counted_as_having_another_model(tmp_path: Path) -> None:
    sentences = highlights(load_run(write_demo(tmp_path, Written(killed={2: 2}))))
    assert "All 3 peers that finished round 3 hold the same model." in sentences


def test_a_late_update_is_not_blamed_on_the_link(tmp_path: Path) -> None:
    late = frozenset({(1, 2)})
    sentences = highlights(load_run(write_demo(tmp_path, Written(partial=late, hurried=late))))
    assert "Only a part of what peer-2 sent arrived in time in round 1." in sentences
    assert not [each for each in sentences if "slow" in each]


def test_the_link_with_most_of_the_missing_data_is_named(tmp_path: Path) -> None:
    run = Written(peers=8, rounds=3, starved=frozenset({(2, 2), (3, 2)}))
    [slow] = [each for each in highlights(load_run(write_demo(tmp_path, run))) if "slow" in each]
    assert slow.startswith("peer-2's link was slow (it received at ")
    assert ": the exchange ended too early in rounds 2-3. " in slow
    assert "Set bittorrent.timeout to 1" in slow  # half of the bytes arrived in 5 s
    sentences = highlights(load_run(tmp_path))
    assert not [each for each in sentences if "Only a part" in each or "cut short" in each]


def test_a_slow_upload_is_named(tmp_path: Path) -> None:
    run = Written(peers=5, rounds=2, partial=frozenset({(1, 4)}))
    [slow] = [each for each in highlights(load_run(write_demo(tmp_path, run))) if "slow" in each]
    assert slow.startswith("peer-4's link was slow (its updates came at ")
    assert "the exchange ended too early in round 1. " in slow


def test_missing_members_are_in_the_headline_and_the_table(tmp_path: Path) -> None:
    run = Written(peers=8, rounds=4, cut_off=frozenset({(2, 4), (2, 5), (3, 4)}))
    run_summary = load_run(write_demo(tmp_path, run))
    assert headline(run_summary) == (
        "4 rounds by 8 peers, 82.1% of the updates' bytes arrived in time: "
        "6 of 8 counted in round 2 (without peer-4 and peer-5); "
        "7 of 8 counted in round 3 (without peer-4)."
    )
    assert attendance_rows(rounds_by_member(run_summary))[2:5] == [
        ("peer-3", "1-4", ""),
        ("peer-4", "1 and 4", "2-3: took no part"),
        ("peer-5", "1 and 3-4", "2: took no part"),
    ]
    sentences = highlights(run_summary)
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
    assert headline(run_summary) == "1 round by 4 peers, all complete."


def test_a_second_report_of_the_final_round_only_replaces_the_model(tmp_path: Path) -> None:
    write_demo(tmp_path, Written(peers=2, rounds=1))
    before = load_run(tmp_path).peers["peer-1"].rounds[1]
    report = replace(before.report, model_hash="ef" * 32)
    with RunLogWriter(tmp_path / "peer-1") as log:
        log.write(RoundFinished(report), before.ended + 60)
    after = load_run(tmp_path).peers["peer-1"].rounds[1]
    assert after == replace(before, report=report)


def test_the_headline_names_the_worst_of_many_rounds(tmp_path: Path) -> None:
    cut_off = frozenset({(n, n) for n in range(1, 5)} | {(5, 1), (5, 2)})
    run_summary = load_run(write_demo(tmp_path, Written(peers=5, rounds=6, cut_off=cut_off)))
    assert headline(run_summary) == (
        "6 rounds by 5 peers, 61.7% of the updates' bytes arrived in time: "
        "not all counted in 5 of them, fewest: "
        "3 of 5 counted in round 5 (without peer-1 and peer-2)."
    )


def test_members_that_never_joined_are_counted(tmp_path: Path) -> None:
    write_demo(tmp_path, Written(peers=2, rounds=1))
    for peer in ("peer-1", "peer-2"):
        log = tmp_path / peer / EVENTS
        log.write_text(log.read_text().replace('"expected":2', '"expected":4'))
    assert headline(load_run(tmp_path)) == (
        "1 round by 2 peers, 33.3% of the updates' bytes arrived in time: "
        "2 of 4 counted in round 1 (without 2 that never joined)."
    )


def test_peers_with_the_same_problem_share_a_sentence(tmp_path: Path) -> None:
    absent = frozenset({(1, n) for n in range(1, 8)} | {(2, 7)})
    sentences = highlights(
        load_run(write_demo(tmp_path, Written(peers=9, rounds=2, absent=absent)))
    )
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
    sentences = highlights(
        load_run(write_demo(tmp_path, Written(peers=8, rounds=7, absent=absent)))
    )
    [sentence] = [each for each in sentences if "too late" in each]
    assert sentence == ("7 peers were too late in one round or more, most often peer-7 (2 rounds).")


def test_a_killed_run_with_damaged_logs(tmp_path: Path) -> None:
    write_demo(tmp_path, Written(killed={1: 2, 2: 2, 3: 2, 4: 2}))
    with (tmp_path / "peer-1" / EVENTS).open("ab") as file:
        file.write(b'{"t":17974871')
    with (tmp_path / "peer-2" / EVENTS).open("ab") as file:
        file.write(b"\0\0\0\n")
    run_summary = load_run(tmp_path)
    assert headline(run_summary) == "1 round by 4 peers, all complete."
    sentences = highlights(run_summary)
    assert "The logs of peer-1, peer-2, peer-3 and peer-4 break off in round 2." in sentences
    assert "Skipped 1 line of the logs that could not be read." in sentences


@pytest.mark.parametrize(("age", "is_running"), [(5, True), (100, False)])
def test_a_site_runs_while_it_writes_its_statistics(tmp_path, age, is_running):
    written = time.time() - age
    table = SiteTable("s", IDS[0], written, 1, None, (SiteRow(IDS[0], "north", "waiting"),))
    with RunLogWriter(tmp_path, clock=lambda: written - 44) as log:
        log.write(Joined("f" * 64, IDS[0], 1, 2, names={IDS[0]: "north"}))
        log.write(RoundStarted(1, "ab" * 32, 2))
        log.write_statistics(replace(snapshot(0), sites=table))
    run = load_run(tmp_path)
    assert run.peers["north"].is_running == is_running
    assert run.ended - run.began == pytest.approx(44, abs=0.01)
    assert ("The log of north breaks off in round 1." in highlights(run)) != is_running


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
    assert "Faults: peer-2 (frozen for 12 s), peer-4 (killed)." in highlights(run_summary)
    assert "peer-4 was killed in round 2 and not started again." in highlights(run_summary)
    assert run_summary.seats["peer-2"].down == 5e5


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
        log.write_sample(Sample(BEGAN + 50, 2, 1000, 10, 0, 0, 0.5))
    [*_, before, after] = load_run(tmp_path).peers["peer-1"].samples
    assert after.bytes_down - before.bytes_down == 1000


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
    assert ("record", "8 kB", "25.0%", "6 kB", "2 kB") in traffic_rows(load_run(tmp_path))


def test_logs_without_traffic_by_purpose_get_no_such_table(tmp_path: Path) -> None:
    write_demo(tmp_path, Written(peers=2, rounds=1))
    assert traffic_rows(load_run(tmp_path)) == []


def test_pairs_with_several_connections_get_a_row_each(tmp_path: Path) -> None:
    directory = write_run(tmp_path, Written(peers=3, rounds=1))
    assert connection_rows(load_run(directory)) == []
    for number, other, count in ((1, 2, 8), (2, 1, 7), (2, 1, 3)):
        with RunLogWriter(directory / f"peers/peer-{number}/run") as log:
            log.write_sample(Sample(BEGAN, 1, 0, 0, 0, 0, 0.5, connections={peer_id(other): count}))
    assert connection_rows(load_run(directory)) == [("peer-1", "peer-2", "8")]


def test_relayed_traffic_is_described(tmp_path: Path) -> None:
    with RunLogWriter(tmp_path / "peer-1") as log:
        log.write(Left("finished"), BEGAN)
        log.write_sample(Sample(BEGAN, 1, 3900, 0, 100, 0, 0.5, relayed_down=1000))
    expected = "1.0 kB went through relays, at most 25% of the traffic."
    assert expected in highlights(load_run(tmp_path))


def test_a_peer_that_never_joined(tmp_path: Path) -> None:
    with RunLogWriter(tmp_path / "peer-1") as log:
        log.write(Left("No bootstrap peer answers."), BEGAN)
    run_summary = load_run(tmp_path)
    assert headline(run_summary) == "1 peer, and no round was finished."
    assert highlights(run_summary) == ["peer-1 never joined: No bootstrap peer answers."]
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


def test_a_long_series_is_thinned_evenly_and_keeps_its_end() -> None:
    row: DownsampledSeries[int] = DownsampledSeries()
    for point in range(100_001):
        row.add(point)
    kept = list(row)
    assert kept[0] == 0
    assert kept[-1] == 100_000
    assert MAX_POINTS / 2 <= len(kept) <= MAX_POINTS + 1
    assert kept == sorted(set(kept))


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
        first.handle_event(RoundFinished(report))
        first.rounds[number] = replace(done, report=report)
    assert highlights(run)[2:] == [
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
    main, details = findings(run)

    assert main[0].startswith("Accuracy was")
    assert 3 <= len(main) <= 5
    assert details
    assert sorted(main + details) == sorted(highlights(run))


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

    assert peer.holdups == {(peer_id(2), "missing"): 90}

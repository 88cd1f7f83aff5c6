"""The complete live view in terminals of different sizes."""

from dataclasses import replace
from itertools import pairwise

import pytest
from rich.console import Group

from p2pfl_torrent.core.user_events import (
    ChunkReceived,
    DeadlineSet,
    Joined,
    Left,
    RoundClosed,
    RoundFinished,
    RoundStarted,
    StateProgress,
    TrainingProgress,
)
from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.view.drawing import UNICODE
from p2pfl_torrent.runlog.view.frame import final_frame, live_frame
from p2pfl_torrent.runlog.view.peers_panel import peers_panel
from tests.runlog.view.swarms import IDS, a_swarm, drawn, owners, report, snapshot


@pytest.mark.parametrize(
    ("width", "height"), [(80, 24), (80, 10), (40, 12), (110, 30), (150, 20), (200, 60), (20, 5)]
)
@pytest.mark.parametrize("peers", [1, 6])
def test_the_view_fits_the_terminal(width: int, height: int, peers: int) -> None:
    lines = drawn(live_frame(a_swarm(peers), width, height), width)
    assert max(map(len, lines)) <= width
    assert len(lines) < height  # the last one is for the cursor


def test_a_terminal_of_80_by_24_shows_all_panels() -> None:
    lines = drawn(live_frame(a_swarm(), 80, 24), 80)
    assert (
        lines[0] == f"digits  round 2 of 8  exchanging{'mesh of 3, 6 members, accuracy 0.935':>48}"
    )
    assert lines[1] == (
        f"Each peer fetches the others' updates, chunk by chunk.{'closes within 42 s':>26}"
    )
    assert lines[3].split() == "peer state rnd progress down up loss accuracy".split()
    assert lines[6].startswith("peer-3 exchanging    2 ███████▒▒▒░░··  50%  3.8 MB/s  1.9 MB/s")
    assert lines[11].startswith("chunks of round 2, important first")
    assert lines[11].endswith("connections: idle, busy")
    assert lines[14].startswith("peer-3 ████████████████················  50%")
    assert lines[-1] == "round 2 begins: each peer trains on its own data"


def test_a_wide_terminal_shows_more_columns_and_the_graph_beside_them() -> None:
    lines = drawn(live_frame(a_swarm(), 200, 60), 200)
    assert lines[3].split()[-4:] == ["loss", "accuracy", "eval", "loss"]
    assert lines[11].endswith("connections: idle, busy")
    assert "5.0 MB" in lines[4]


def test_the_view_can_be_drawn_in_ascii() -> None:
    for size in ((80, 24), (200, 60)):
        assert "".join(drawn(live_frame(a_swarm(), *size, ascii_only=True), size[0])).isascii()


def test_a_small_terminal_shows_the_number_of_remaining_peers() -> None:
    lines = drawn(live_frame(a_swarm(), 80, 11), 80)
    assert any(line.startswith("3 more") for line in lines)


def test_the_view_of_a_single_peer_shows_its_downloads() -> None:
    lines = drawn(live_frame(a_swarm(1), 80, 24), 80)
    text = "\n".join(lines)
    assert lines[1].startswith("This peer fetches the others' updates")
    assert "..BBBBBB ████████████████················" in text


def test_the_progress_of_training_is_shown() -> None:
    swarm = a_swarm()
    swarm.update_statistics("peer-1", snapshot(0, "training"))
    row = drawn(live_frame(swarm, 80, 24), 80)[4]
    assert row.startswith("peer-1 training      2 ━━━━━━━╌╌╌╌╌╌╌  50%"), row


def test_a_failed_peers_error_is_shown_and_its_round_is_ignored() -> None:
    swarm = a_swarm()
    swarm.mark_failed("peer-1", "No bootstrap peer could be reached.")
    for label in list(swarm.peers)[1:]:
        swarm.handle_event(label, RoundStarted(3, "ee" * 32, 5))
    assert swarm.current_round == 3
    text = "\n".join(drawn(live_frame(swarm, 80, 24), 80))
    assert "failed" in text
    assert "peer-1 failed: No bootstrap peer could be reached." in text
    swarm.update_statistics("peer-1", snapshot(0))
    assert swarm.peers["peer-1"].phase == "failed", "older statistics change nothing"


def test_the_heat_map_includes_chunks_received_after_the_last_statistics() -> None:
    swarm = a_swarm()
    for place, label in enumerate(swarm.peers):
        for owner in IDS:
            for chunk in range(4):
                if owner != IDS[place]:
                    swarm.handle_event(label, ChunkReceived(owner, 2, chunk, 100, chunk, IDS[0]))
    for row in drawn(live_frame(swarm, 80, 24), 80)[12:18]:
        assert row[7:44] == "█" * 32 + " 100%"


def test_a_peer_with_all_published_updates_is_shown_as_waiting() -> None:
    swarm = a_swarm()
    shown = snapshot(0)
    three = tuple(replace(update, chunks="#" * 8) for update in shown.progress[:3])
    swarm.update_statistics("peer-1", replace(shown, progress=three, waiting_for=(IDS[5],)))
    lines = drawn(live_frame(swarm, 80, 24), 80)
    assert "5 exchanging, 1 waiting" in lines[0]
    assert lines[4].startswith("peer-1 waiting ")
    assert "%" not in lines[4]


def test_a_download_of_the_model_is_not_shown_as_averaging() -> None:
    swarm = a_swarm()
    swarm.handle_event("peer-1", RoundClosed(2, "deadline", 0.9))
    swarm.handle_event("peer-1", StateProgress(0, 1000, (), 0.0))
    lines = drawn(live_frame(swarm, 80, 24), 80)
    assert "5 exchanging, 1 downloading" in lines[0]
    assert lines[4].startswith("peer-1 downloading")
    swarm.handle_event("peer-1", RoundStarted(3, "ab", 6))
    swarm.handle_event("peer-1", RoundClosed(3, "complete", 1.0))
    assert swarm.peers["peer-1"].shown_phase == "aggregating"


def test_events_change_a_peers_state() -> None:
    swarm = a_swarm()
    peer = swarm.peers["peer-1"]
    swarm.handle_event("peer-1", RoundClosed(2, "deadline", 0.9))
    assert peer.phase == "aggregating"
    swarm.handle_event("peer-1", RoundFinished(report(2, accuracy_after=0.99)))
    assert [each.accuracy_after for each in peer.reports.values()] == [0.935, 0.99]
    swarm.handle_event("peer-1", Left("finished"))
    swarm.update_statistics("peer-1", snapshot(0))
    assert peer.phase == "left"


@pytest.mark.parametrize("phase", ["seeding", "left"])
def test_the_bar_of_a_finished_peer_is_full(phase: str) -> None:
    swarm = a_swarm()
    swarm.update_statistics(
        "peer-1", replace(snapshot(0), round=9, progress=(), completeness=1.0, phase="seeding")
    )
    swarm.peers["peer-1"].phase = phase
    assert "█" * 12 in drawn(final_frame(swarm, 80), 80)[4]


def test_control_characters_in_names_are_escaped() -> None:
    swarm = LiveRun("[red]\x1b[2J", "", 2, ["\x1b]0;x\x07", "b"])
    swarm.handle_event("b", Joined("f" * 64, IDS[0], 1, 2))
    text = "\n".join(drawn(live_frame(swarm, 80, 24), 80))
    assert "[red]\\x1b[2J" in text
    assert "\x1b" not in text


def test_the_last_frame_says_how_each_peer_has_ended() -> None:
    swarm = a_swarm(3)
    swarm.handle_event("peer-1", Left("stopped before the end", "MemoryError"))
    swarm.handle_event("peer-2", Left("finished"))
    swarm.handle_event("peer-3", RoundFinished(report(8)))
    swarm.handle_event("peer-3", Left("finished"))
    lines = drawn(final_frame(swarm, 80), 80)
    assert "1 finished, 1 stopped, 1 left early" in lines[0]
    assert lines[1] == "No peer runs any more, and not all have finished the run."
    assert lines[-3:-1] == [
        "peer-1: stopped in round 2 (its program raised MemoryError)",
        "peer-2: left early in round 2",
    ]


@pytest.mark.parametrize("width", [80, 100, 120, 200])
def test_the_columns_keep_their_places(width: int) -> None:
    swarm = LiveRun("s", "", 8, ["peer-1", "peer-2"])
    layered = tuple(replace(own, depth=0.1) for own in owners("complete", "complete"))
    events = [
        Joined("f" * 64, IDS[0], 0, 2, "reduce", choice="with chunk.compression: progressive."),
        RoundStarted(1, "cd" * 32, 2),
        TrainingProgress(1, 5, 10, 0.5),
        RoundFinished(report(1, owners=layered)),
        RoundFinished(report(2)),
    ]
    heads = [drawn(Group(*peers_panel(swarm, width, 9, UNICODE)), width)[0]]
    for event in events:
        swarm.handle_event("peer-1", event)
        heads.append(drawn(Group(*peers_panel(swarm, width, 9, UNICODE)), width)[0])
    swarm.mark_failed("peer-2", "no memory")
    heads.append(drawn(Group(*peers_panel(swarm, width, 9, UNICODE)), width)[0])
    assert all(later.startswith(earlier) for earlier, later in pairwise(heads)), heads


@pytest.mark.parametrize("width", range(20, 60, 3))
def test_a_line_is_shortened_by_whole_words(width: int) -> None:
    sentence = "Each peer fetches the others' updates, chunk by chunk."
    shown = drawn(live_frame(a_swarm(), width, 24), width)[1]
    assert shown == sentence or sentence.startswith(shown.removesuffix("..."))
    assert shown.endswith((" ...", "chunk."))


def test_a_time_out_that_stands_for_never_is_not_shown() -> None:
    swarm = a_swarm()
    for place, label in enumerate(swarm.peers):
        assert not swarm.handle_event(label, DeadlineSet(2, 604_800.0, "quorum", True))
        swarm.update_statistics(label, replace(snapshot(place), deadline_in=604_799.0))
    assert "closes within" not in "".join(drawn(live_frame(swarm, 80, 24), 80))


def test_a_site_that_reports_no_progress_has_no_percentage() -> None:
    swarm = a_swarm()
    swarm.handle_event("peer-1", RoundStarted(3, "ab", 6))
    row = drawn(live_frame(swarm, 80, 24), 80)[4]
    assert row.startswith("peer-1 training")
    assert "%" not in row


def test_after_a_round_the_chunks_are_those_that_were_merged() -> None:
    swarm = a_swarm()
    merged = report(2, owners=owners(*["complete"] * 5, "missing", round=2))
    for label in swarm.peers:
        swarm.handle_event(label, RoundFinished(merged))
    rows = [line for line in drawn(live_frame(swarm, 80, 30), 80) if line.startswith("peer-")]
    assert ["100%" in row for row in rows[6:12]] == [True] * 5 + [False]


def test_the_score_of_a_restarted_site_is_in_no_figure() -> None:
    swarm = a_swarm(2)
    swarm.mark_failed("peer-2", "killed")
    swarm.handle_event("peer-1", RoundFinished(report(2, accuracy_after=0.99)))
    swarm.handle_event("peer-2", Joined("f" * 64, IDS[1], 3, 2))
    swarm.peers["peer-1"].seat = replace(swarm.peers["peer-1"].seat, device="server")  # a fleet
    lines = drawn(live_frame(swarm, 100, 24), 100)
    assert lines[0].endswith("accuracy 0.990")
    assert "0.935" not in "".join(lines[:6])

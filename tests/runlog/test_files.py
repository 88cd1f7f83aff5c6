import json
import resource
import threading
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl_torrent.core.peer_statistics import (
    NeighbourStatistics,
    PeerStatistics,
    SiteRow,
    SiteTable,
    UpdateProgress,
)
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round_report import OwnerReport, RoundReport
from p2pfl_torrent.core.user_events import (
    AverageRejected,
    BlockRefused,
    ChoiceMade,
    ChunkReceived,
    DeadlineSet,
    EdgeChanged,
    ImportanceSwitched,
    Joined,
    JoinRefused,
    Left,
    LinksObserved,
    ManifestSeen,
    MemberChanged,
    Participation,
    PeerDiscovered,
    PeerDropped,
    PeerEvent,
    ReachabilityChanged,
    RoundClosed,
    RoundFinished,
    RoundStarted,
    ScoresShown,
    SitesChanged,
    SlowTraining,
    StateProgress,
    StorageChanged,
    TrainingGivenUp,
    TrainingProgress,
    UpdateRefused,
    WaitingForAbsent,
    WaitingForData,
    WaitingForMembers,
    WaitingForWork,
    WaitingToLeave,
    WarningIssued,
)
from p2pfl_torrent.runlog import (
    EVENTS,
    RunLogError,
    RunLogWriter,
    read_events,
    read_samples,
    read_statistics,
)
from p2pfl_torrent.runlog.log_format import (
    CONNECTIONS,
    EXCHANGE,
    METRICS,
    SCHEMA,
    decode_event,
    encode_event,
    encode_log_header,
)
from p2pfl_torrent.runlog.log_reader import EventTail
from p2pfl_torrent.runlog.metrics_file import MetricsFile
from p2pfl_torrent.runlog.recorder import Recorder
from p2pfl_torrent.runlog.resource_samples import SAMPLES_PER_INTERVAL, Sampler

A, B = PeerId("12D3KooWA"), PeerId("12D3KooWB")


def report(round: int = 1) -> RoundReport:
    return RoundReport(
        round=round,
        next_round=round + 1,
        closed_by="complete",
        members=2,
        owners=(OwnerReport(A, round, 10, 10.0, 4, 0, 4, "complete", 1.0),),
        completeness=1.0,
        bytes_payload=1000,
        bytes_duplicate=10,
        bytes_uploaded=900,
        seconds=0.5,
        exchange_seconds=0.4,
        aggregate_seconds=0.1,
        model_hash="ab" * 32,
        accuracy_before=0.5,
        accuracy_after=0.75,
        metrics={"loss": 0.25},
    )


EVERY_KIND: tuple[PeerEvent, ...] = (
    Joined("swarm", A, 1, 2),
    WaitingForMembers(1, 2, 60.0),
    WaitingForWork(3, {PeerId("b"): 7140}, "bittorrent.timeout"),
    WaitingForAbsent(3, {PeerId("b"): "silent"}, 600.0, "state/go-on"),
    WaitingForData(2, (PeerId("b"),), 840.0, "bittorrent.timeout"),
    WaitingToLeave((PeerId("b"),), 600.0, "state/go-on"),
    SlowTraining(PeerId("b"), 3, 750.0, 600.0),
    SitesChanged(
        SiteTable("ward", "a", 1.5, 2, None, (SiteRow(PeerId("b"), scores={"auc": 0.5}),))
    ),
    Participation(3, {PeerId("b"): 2}),
    JoinRefused(PeerId("b"), "it needs the swarm's current file"),
    MemberChanged(B, "dead", (A,)),
    EdgeChanged(B, "open", seconds=0.25),
    PeerDiscovered(B, f"/ip4/192.0.2.1/tcp/4001/p2p/{B}"),
    ReachabilityChanged("hidden", "", (f"/dns4/meet.example.org/tcp/443/p2p/{B}",)),
    StateProgress(1000, 2000, (A,), 5.0),
    RoundStarted(1, "ab" * 32, 2),
    TrainingProgress(1, 3, 10, 0.5),
    ImportanceSwitched(2, "fisher", "the loss fell by less than 2.0% a round, 3 times in a row"),
    TrainingGivenUp((7, 8), "no round left", 0.5),
    ManifestSeen(B, 1, B, 10, 1000),
    ChunkReceived(B, 1, 3, 250, 2, B),
    BlockRefused(B, A, 1, 3, 0),
    UpdateRefused(B, 1, 2, "chunk 3 holds NaN or infinity in 'w'"),
    AverageRejected(B, 1, 8, "it signed two different averages"),
    PeerDropped(B, "bad block", 60.0),
    DeadlineSet(1, 30.0, "quorum"),
    ChoiceMade(1, "averages", "exact values", "it is the last round", "choose_exact_files"),
    LinksObserved(1, 1_200_000, 0, 0),
    RoundClosed(1, "complete", 1.0),
    RoundFinished(report()),
    ScoresShown(B, 1, {"accuracy": 0.5}),
    StorageChanged("full", "make room on its disk"),
    WarningIssued("no average", "Round 2 has no average."),
    Left("finished"),
)


def snapshot() -> PeerStatistics:
    neighbour = NeighbourStatistics(B, True, True, 1, 10.0, 5.0, 1000, 900, 2, 1, 0.01)
    update = UpdateProgress(B, 1, "##+.", (1, 1, 0, 0), 500, 1000)
    return PeerStatistics(
        A, "ff", 1, 8, "exchanging", 12.5, (A, B), (), "mesh", (neighbour,), (update,),
        0.5, 1000, 900, 10, 100, 90, 7, 0,
    )  # fmt: skip


def lines(path: Path) -> list[str]:
    return path.read_text().splitlines()


def test_the_list_has_every_kind_of_event() -> None:
    from typing import get_args

    assert {type(event) for event in EVERY_KIND} == set(get_args(PeerEvent))


@pytest.mark.parametrize("event", EVERY_KIND, ids=lambda event: type(event).__name__)
def test_encoding_and_decoding_give_the_same_event(event: PeerEvent) -> None:
    line = encode_event(12.5, event)
    assert b"\n" not in line
    logged = decode_event(line)
    assert logged is not None
    assert (logged.t, logged.event) == (12.5, event)


def test_a_line_has_the_documented_fields() -> None:
    line = json.loads(encode_event(1.0, DeadlineSet(2, 30.0, "quorum")))
    assert line == {
        "t": 1.0, "event": "DeadlineSet", "round": 2, "in_seconds": 30.0, "why": "quorum",
        "is_configured": True,
    }  # fmt: skip


@given(st.text(max_size=200), st.text(max_size=200))
def test_any_text_stays_on_its_line(reason: str, peer: str) -> None:
    line = encode_event(0.0, PeerDropped(PeerId(peer), reason, 1.0))
    assert b"\n" not in line
    logged = decode_event(line)
    assert logged is not None
    assert logged.event == PeerDropped(PeerId(peer), reason, 1.0)


def test_unknown_events_are_ignored() -> None:
    assert decode_event(b'{"t": 1, "event": "ReputationChanged", "peer": "x"}') is None


def test_a_log_with_a_newer_format_is_an_error(tmp_path: Path) -> None:
    assert decode_event(encode_log_header(1.0)) is None
    line = encode_log_header(1.0).replace(f'"schema":{SCHEMA}'.encode(), b'"schema":99')
    (tmp_path / EVENTS).write_bytes(line + b"\n")
    with pytest.raises(RunLogError, match=r"line 1: .*newer version .*update this one"):
        list(read_events(tmp_path))


@pytest.mark.parametrize(
    "line", [b"", b"[]", b"{", b'{"t": "now", "event": "Left", "reason": ""}', b"\xff",
             b'{"t": 1, "event": "Left"}', b'{"event": "Left", "reason": ""}',
             b'{"t": 1, "event": [], "reason": ""}']
)  # fmt: skip
def test_an_invalid_event_is_an_error(line: bytes) -> None:
    with pytest.raises(RunLogError):
        decode_event(line)


@given(st.binary(max_size=300))
def test_decoding_any_bytes_raises_no_other_error(line: bytes) -> None:
    try:
        decode_event(line)
    except RunLogError:
        pass


def test_each_event_is_written_to_the_right_files(tmp_path: Path) -> None:
    with RunLogWriter(tmp_path, clock=lambda: 0.0) as log:
        for event in EVERY_KIND:
            log.write(event)
    assert [logged.event for logged in read_events(tmp_path)] == list(EVERY_KIND)
    connections = [json.loads(line)["event"] for line in lines(tmp_path / CONNECTIONS)]
    assert connections == [
        "Joined",
        "MemberChanged",
        "EdgeChanged",
        "ReachabilityChanged",
        "PeerDropped",
        "Left",
    ]
    exchange = lines(tmp_path / EXCHANGE)
    words = [line.split()[1] for line in exchange]
    assert words == [
        "manifest", "chunk", "refused", "unusable", "outvoted", "deadline", "closed", "finished"
    ]  # fmt: skip
    assert exchange[1] == (
        "1970-01-01T00:00:00.000+00:00 chunk round=1 owner=12D3KooWB chunk=3 bytes=250 rank=2 "
        "from=12D3KooWB"
    )
    assert " untouched=0 " in exchange[-1]
    metrics = json.loads((tmp_path / METRICS).read_text())
    assert (metrics["peer"], metrics["swarm"]) == (A, "swarm")
    assert (metrics["edges_opened"], metrics["edge_seconds_mean"]) == (1, 0.25)
    assert metrics["rounds"][0]["accuracy_after"] == 0.75
    assert metrics["rounds"][0]["updates"] == 1
    assert metrics["rounds"][0]["untouched"] == 0
    assert "owners" not in metrics["rounds"][0]


def test_the_speed_of_a_complete_update_is_logged(tmp_path: Path) -> None:
    with RunLogWriter(tmp_path) as log:
        log.write(ManifestSeen(B, 1, B, 10, 3_000_000), 1.0)
        log.write(ManifestSeen(A, 1, B, 10, 3_000_000), 1.0)
        for chunk, t in enumerate((1.5, 2.0, 2.5)):
            log.write(ChunkReceived(B, 1, chunk, 1_000_000, chunk, B), t)
    *_, last = lines(tmp_path / EXCHANGE)
    assert last == (
        f"1970-01-01T00:00:02.500+00:00 whole round=1 owner={B} bytes=3000000 seconds=1.500 "
        "mb_per_s=2"
    )
    assert sum(" whole " in line for line in lines(tmp_path / EXCHANGE)) == 1


def test_a_reader_sees_each_line_at_once_and_only_when_complete(tmp_path: Path) -> None:
    tail = EventTail(tmp_path)
    assert tail.poll() == []
    with RunLogWriter(tmp_path, clock=lambda: 1.0) as log:
        log.write(EVERY_KIND[0])
        assert [logged.event for logged in tail.poll()] == [EVERY_KIND[0]]
        assert tail.poll() == []
        whole = encode_event(2.0, EVERY_KIND[1]) + b"\n"
        with (tmp_path / EVENTS).open("ab") as file:
            file.write(whole[:20])
            file.flush()
            assert tail.poll() == []
            file.write(whole[20:])
        assert [logged.event for logged in tail.poll()] == [EVERY_KIND[1]]


def test_a_restart_removes_an_incomplete_line_and_continues_the_log(tmp_path: Path) -> None:
    tail = EventTail(tmp_path)
    with RunLogWriter(tmp_path) as log:
        log.write(RoundFinished(report(1)))
    with (tmp_path / EVENTS).open("ab") as file:
        file.write(b'{"t": 1, "event": "Le')
    assert len(tail.poll()) == 1
    with RunLogWriter(tmp_path) as log:
        log.write(RoundFinished(report(2)))
    rounds = [e.event.report.round for e in tail.poll() if isinstance(e.event, RoundFinished)]
    assert rounds == [2]
    assert len(list(read_events(tmp_path))) == 2
    metrics = json.loads((tmp_path / METRICS).read_text())
    assert [entry["round"] for entry in metrics["rounds"]] == [1, 2]


def rounds_in(run_dir: Path) -> list[int]:
    return [entry["round"] for entry in json.loads((run_dir / METRICS).read_text())["rounds"]]


def test_a_round_extends_the_metrics_and_leaves_the_earlier_ones_alone(tmp_path: Path) -> None:
    path = tmp_path / METRICS
    with RunLogWriter(tmp_path) as log:
        log.write(RoundFinished(report(1)))
        with path.open("r+b") as file:  # a change that writing the whole file would undo
            file.write(path.read_bytes().replace(b'"round": 1,', b'"round": 0,'))
        for round in range(2, 20):
            log.write(RoundFinished(report(round)))
            assert rounds_in(tmp_path) == [0, *range(2, round + 1)]


@pytest.mark.parametrize("loss", ["a round", "its end", "all bytes"])
def test_rounds_missing_in_the_metrics_after_a_crash_are_read_from_the_events(
    tmp_path: Path, loss: str
) -> None:
    path = tmp_path / METRICS
    with RunLogWriter(tmp_path) as log:
        log.write(RoundFinished(report(1)))
        first = path.read_bytes()
        log.write(RoundFinished(report(2)))
    path.write_bytes({"a round": first, "its end": first[:-9], "all bytes": b""}[loss])
    with RunLogWriter(tmp_path) as log:
        log.write(RoundFinished(report(3)))
    assert rounds_in(tmp_path) == [1, 2, 3]


def test_metrics_that_are_deleted_during_a_run_come_back(tmp_path: Path) -> None:
    with RunLogWriter(tmp_path) as log:
        log.write(RoundFinished(report(1)))
        (tmp_path / METRICS).unlink()
        log.write(RoundFinished(report(2)))
    assert rounds_in(tmp_path) == [1, 2]


def test_a_full_disk_leaves_the_metrics_whole(tmp_path: Path) -> None:
    metrics = MetricsFile(tmp_path)
    metrics.handle_event(RoundFinished(report(1)))
    metrics.flush()
    metrics.handle_event(RoundFinished(report(2)))
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, ((tmp_path / METRICS).stat().st_size + 9, limits[1]))
    try:
        with pytest.raises(OSError, match="File too large"):
            metrics.flush()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert rounds_in(tmp_path) == [1]
    metrics.flush()
    assert rounds_in(tmp_path) == [1, 2]


def test_unreadable_lines_are_reported_and_skipped(tmp_path: Path) -> None:
    whole = encode_event(1.0, Left("finished")) + b"\n"
    (tmp_path / EVENTS).write_bytes(whole + b"\0\0\0\n" + whole + whole[:9])
    errors: list[RunLogError] = []
    assert len(list(read_events(tmp_path, errors.append))) == 2
    assert [str(error).partition(": ")[0] for error in errors] == [f"{tmp_path / EVENTS}, line 2"]


def test_a_line_that_is_too_long_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfl_torrent.runlog.log_reader.MAX_LINE", 100)
    (tmp_path / EVENTS).write_bytes(b"x" * 200)
    with pytest.raises(RunLogError, match="line 1 is too long"):
        list(read_events(tmp_path, lambda error: None))


def test_errors_name_the_file_and_the_line(tmp_path: Path) -> None:
    (tmp_path / EVENTS).write_bytes(encode_event(0, Left("finished")) + b"\nnonsense\n")
    with pytest.raises(RunLogError, match=r"events\.jsonl, line 2"):
        list(read_events(tmp_path))
    (tmp_path / "file").write_text("")
    with pytest.raises(RunLogError, match="cannot be written"):
        RunLogWriter(tmp_path / "file")
    (tmp_path / METRICS).write_text("[1]")
    with pytest.raises(RunLogError, match=r"metrics\.json"):
        RunLogWriter(tmp_path)


def test_writing_and_reading_give_the_same_statistics(tmp_path: Path) -> None:
    assert read_statistics(tmp_path) is None
    with RunLogWriter(tmp_path) as log:
        log.write_statistics(snapshot())
    assert read_statistics(tmp_path) == snapshot()
    (tmp_path / "statistics.json").write_text("{}")
    with pytest.raises(RunLogError, match=r"statistics\.json"):
        read_statistics(tmp_path)


class Feed:
    missed = 3

    def __init__(self, events: tuple[PeerEvent, ...]) -> None:
        self.events = list(events)

    def drain_timed(self) -> list[tuple[float, PeerEvent]]:
        drained, self.events = self.events, []
        return [(12.5, event) for event in drained]


def test_a_recorder_has_written_all_events_when_it_stops(tmp_path: Path) -> None:
    feed = Feed(EVERY_KIND[:2])
    recorder = Recorder(tmp_path, feed, snapshot, lambda: 512)
    recorder.start()
    feed.events.extend(EVERY_KIND[2:])
    recorder.stop()
    logged = list(read_events(tmp_path))
    assert [each.event for each in logged] == list(EVERY_KIND)
    assert {each.t for each in logged} == {12.5}  # when it happened, not when it was written
    assert read_statistics(tmp_path) == snapshot()
    [*_, last] = read_samples(tmp_path)
    assert (last.bytes_down, last.control_up, last.gpu_memory) == (1000, 90, 512)
    assert last.missed == 3
    assert last.memory is None or last.memory > 1 << 20


def test_a_slow_snapshot_delays_the_next_write_only_a_little(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfl_torrent.runlog.recorder.MAX_PAUSE", 0.01)
    seconds, calls = [0.0], [threading.Event(), threading.Event()]
    monkeypatch.setattr("time.monotonic", lambda: seconds[0])

    def slow() -> PeerStatistics:
        seconds[0] += 1000.0
        calls[seconds[0] > 1000.0].set()
        return snapshot()

    recorder = Recorder(tmp_path, Feed(EVERY_KIND[:1]), slow)
    recorder.start()
    try:
        assert calls[0].wait(60)
        assert calls[1].wait(60)  # without MAX_PAUSE the next one would come after five hours
    finally:
        recorder.stop()


def test_an_event_that_cannot_be_encoded_is_skipped_and_counted(tmp_path: Path) -> None:
    bad = TrainingProgress(1, 3, 10, object())  # type: ignore[arg-type]
    recorder = Recorder(tmp_path, Feed((EVERY_KIND[0], bad, EVERY_KIND[1])), snapshot)
    recorder.start()
    recorder.stop()
    assert [logged.event for logged in read_events(tmp_path)] == list(EVERY_KIND[:2])
    [*_, last] = read_samples(tmp_path)
    assert last.missed == 3 + 1


@pytest.mark.thorough
def test_the_spacing_of_samples_grows_with_the_length_of_the_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seconds = [0.0]
    monkeypatch.setattr("time.monotonic", lambda: seconds[0])
    sampler = Sampler()
    taken = []
    for second in range(4 * SAMPLES_PER_INTERVAL):
        seconds[0] = float(second)
        if sampler.take(snapshot(), 0) is not None:
            taken.append(second)
    assert taken[:3] == [0, 1, 2]
    assert taken[-1] - taken[-2] == 4
    assert len(taken) < 2.5 * SAMPLES_PER_INTERVAL
    assert sampler.take(snapshot(), 0, last=True) is not None


def test_events_are_written_later_if_the_disk_is_full(tmp_path: Path) -> None:
    """A limit on the file's size stands in for the full disk."""
    with RunLogWriter(tmp_path) as log:
        limit = (tmp_path / EVENTS).stat().st_size + 10
        limits = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (limit, limits[1]))
        try:
            for event in EVERY_KIND:
                with pytest.raises(OSError, match="File too large"):
                    log.write(event, 12.5)
            assert list(read_events(tmp_path)) == []
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        log.flush()
        assert [logged.event for logged in read_events(tmp_path)] == list(EVERY_KIND)
        assert len(json.loads((tmp_path / METRICS).read_text())["rounds"]) == 1


def test_stopping_a_recorder_raises_the_last_write_error(tmp_path: Path) -> None:
    def full() -> PeerStatistics:
        raise OSError(28, "No space left on device")

    recorder = Recorder(tmp_path, Feed(()), full)
    recorder.start()
    with pytest.raises(RunLogError, match="No space left"):
        recorder.stop()


def test_a_recorder_continues_when_the_disk_is_no_longer_full(tmp_path: Path) -> None:
    is_full = True

    def take_snapshot() -> PeerStatistics:
        if is_full:
            raise OSError(28, "No space left on device")
        return snapshot()

    recorder = Recorder(tmp_path, Feed(EVERY_KIND), take_snapshot)
    recorder._try_to_record()
    is_full = False
    recorder.start()
    recorder.stop()
    assert [logged.event for logged in read_events(tmp_path)] == list(EVERY_KIND)
    assert read_statistics(tmp_path) == snapshot()

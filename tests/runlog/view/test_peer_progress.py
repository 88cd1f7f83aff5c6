"""``show_progress``: what a peer shows in the terminal, notebook or log of the user's program."""

import io
import sys
from dataclasses import replace

import pytest
import trio
from torch import nn
from tqdm import tqdm

from p2pfl_torrent import AsyncPeer, Peer
from p2pfl_torrent.core.round_report import OwnerReport
from p2pfl_torrent.runlog.history.own_site import OwnSite
from p2pfl_torrent.runlog.view.status_line import StatusLine, open_status_line
from p2pfl_torrent.statistics import (
    Joined,
    MemberChanged,
    Participation,
    RoundFinished,
    StateProgress,
    WaitingForMembers,
)
from p2pfl_torrent.wording import LOSSY_IF_SLOW
from tests.runlog.view.swarms import IDS, report, snapshot


class Terminal(io.StringIO):
    encoding = "utf-8"

    def isatty(self):
        return True


class Notebook(io.StringIO):
    __module__ = "ipykernel.iostream"


def screen(stream):
    """Return the lines as they look after all carriage returns."""
    lines = []
    for written in stream.getvalue().split("\n"):
        line = ""
        for part in written.split("\r"):
            line = part + line[len(part) :]
        lines.append(line.rstrip())
    return lines


class Call:
    """Shows a site during a call of its program, as ``ProgressOutput`` does."""

    def __init__(self, stream, site):
        self._line = StatusLine(stream)
        self._site = site
        self.show_status = self._line.begin_call("idle", site).show

    def handle_event(self, event, seconds):
        for text in self._site.handle_event(event, seconds):
            self._line.print(text)


def shown_on(stream, names=None):
    return Call(stream, OwnSite(names.get) if names else OwnSite())


def exchanging(done, **values):
    return replace(snapshot(0), bytes_verified=done, bytes_announced=100, **values)


@pytest.fixture(autouse=True)
def _capable_terminal(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")


@pytest.mark.parametrize("kind", [Terminal, Notebook])
def test_the_wait_for_members_counts_down_in_one_line(kind):
    progress = shown_on(stream := kind())
    progress.handle_event(WaitingForMembers(1, 3, 100.0), 0.0)
    progress.show_status(None, 0.0)
    progress.show_status(None, 40.0)
    assert screen(stream) == ["waits up to 60 s for 2 more members: 1 of 3 are here"]


def test_a_return_is_printed_only_after_an_absence_was():
    stream, site = io.StringIO(), OwnSite({"id": "east"}.get)
    for change in ("suspected", "returned", "dead", "returned", "suspected", "returned"):
        call = Call(stream, site)
        call.handle_event(MemberChanged("id", change), 0.0)
    assert screen(stream) == ["east is considered dead: it answers no member", "east is back", ""]


def test_the_last_line_says_what_the_count_of_rounds_hides():
    names = {"n": "north", "s": "south", "e": "east"}
    progress = shown_on(stream := io.StringIO(), names)
    counts = dict.fromkeys(names, 9)
    progress.handle_event(Participation(9, counts, {"s": 1, "e": 7}, {"e": 2}, {}, "Do so."), 0.0)
    assert screen(stream)[0] == (
        "of 9 rounds, every site counted in 9, but east trained from another model in 7 rounds "
        "(south in up to 1), and the link of east carried no update in time in 2 rounds. Do so."
    )


def test_a_rounds_line_names_a_site_that_trained_from_another_model():
    progress = shown_on(stream := io.StringIO())
    owner = OwnerReport("east", 1, 10, 10.0, 4, 0, 4, "complete", 1.0, is_rebased=True)
    finished = replace(report(1), owners=(owner,))
    progress.handle_event(RoundFinished(finished), 0.0)
    assert "east had trained from another model" in screen(stream)[0]


def test_a_missing_site_is_named_while_others_still_download_the_model():
    progress = shown_on(stream := Terminal(), {"id-4": "south"})
    progress.handle_event(WaitingForMembers(1, 4, 60.0, missing=("id-4",)), 0.0)
    progress.show_status(None, 0.0)
    assert screen(stream) == [
        "waits up to 60 s for 3 more members: 1 of 4 are here; south is missing"
    ]


def test_a_download_has_a_bar_with_rate_and_remaining_time():
    progress = shown_on(stream := Terminal())
    progress.handle_event(StateProgress(10_000_000, 40_000_000, (), 5.0), 5.0)
    progress.show_status(None, 5.0)
    assert screen(stream) == [
        "downloads the model (40.0 MB) ━━━━╌╌╌╌╌╌╌╌╌╌╌╌ 25%, 2.0 MB/s, 15 s left"
    ]


@pytest.mark.parametrize(("mode", "what"), [("swarm", "updates"), ("reduce", "averages")])
def test_the_bar_of_an_exchange_gives_way_to_the_line_of_its_round(mode, what):
    progress = shown_on(stream := Terminal())
    progress.show_status(exchanging(30, mode=mode), 1.0)
    progress.show_status(exchanging(50, mode=mode), 3.0)
    assert screen(stream) == [f"round 2: {what} ━━━━━━━━╌╌╌╌╌╌╌╌ 50%, 3.8 MB/s, 5 s left"]
    for _ in range(2):
        progress.handle_event(RoundFinished(report(2, total_rounds=5)), 4.0)
    assert [line[:9] for line in screen(stream)] == ["round 2/5", ""]


def test_waiting_for_slow_trainers_is_not_shown_as_a_download():
    shown_on(stream := Terminal()).show_status(
        exchanging(100, progress=(), waiting_for=(IDS[1],)), 1.0
    )
    assert screen(stream) == ["round 2: waits up to 42 s for the update of ..BBBBBB"]


def test_a_file_gets_few_plain_lines():
    progress = shown_on(stream := io.StringIO())
    for second in range(70):
        progress.show_status(exchanging(second), second)
    assert stream.getvalue() == (
        "round 2: updates 30%, 3.8 MB/s, 70 s left\nround 2: updates 60%, 3.8 MB/s, 40 s left\n"
    )


def test_a_long_wait_does_not_fill_a_file():
    line = StatusLine(stream := io.StringIO())
    for second in range(7200):
        line.show(str(second // 60), second)
    assert stream.getvalue().split() == "0 1 2 4 8 16 32 62 92".split()


def test_a_file_gets_an_unchanged_status_once():
    progress = shown_on(stream := io.StringIO())
    for second in range(300):
        progress.show_status(None, second)
    assert stream.getvalue() == "idle\n"


def test_only_the_first_lossy_round_is_explained():
    site = OwnSite()
    assert len(site.handle_event(Joined("f" * 64, IDS[0], 1, 2, choice=LOSSY_IF_SLOW))) == 1
    lines = [
        site.handle_event(RoundFinished(report(round, is_exact=round == 1))) for round in (1, 2, 3)
    ]
    assert [len(each) > 1 for each in lines] == [False, True, False]
    assert "chunk.compression: none" in lines[1][-1]


def test_a_codec_that_the_user_has_set_is_not_explained():
    site = OwnSite()
    site.handle_event(Joined("f" * 64, IDS[0], 1, 2, choice="auto chose swarm."))
    assert len(site.handle_event(RoundFinished(report(1, is_exact=False)))) == 1


def test_a_closed_stream_does_not_stop_the_program():
    (stream := io.StringIO()).close()
    shown_on(stream).handle_event(RoundFinished(report(2)), 0.0)


def test_a_member_that_leaves_gets_a_line_while_the_peer_waits_for_members():
    progress, left = shown_on(stream := Terminal()), MemberChanged(IDS[1], "left")
    progress.handle_event(left, 0.0)
    assert not stream.getvalue()
    progress.handle_event(WaitingForMembers(1, 2, 100.0), 0.0)
    progress.handle_event(left, 0.0)
    assert screen(stream)[0].endswith("has left")


def test_a_bar_of_tqdm_returns_below_the_lines(monkeypatch):
    monkeypatch.setattr(sys, "stderr", stream := Terminal())
    monkeypatch.setattr(tqdm, "monitor_interval", 0)
    with tqdm(total=2, bar_format="a long bar of the trainer"):
        with open_status_line() as line:
            line.print("round 1")
            line.show("waits", 0.0)
            assert screen(stream) == ["round 1", "waits"]
        assert screen(stream) == ["round 1", "a long bar of the trainer"]


def test_a_line_in_a_jobs_log_does_not_continue_a_bar(monkeypatch):
    monkeypatch.setattr(sys, "stderr", stream := io.StringIO())
    monkeypatch.setattr(tqdm, "monitor_interval", 0)
    with tqdm(total=2), open_status_line() as line:
        line.print("waits")
    assert "waits" in stream.getvalue().splitlines()


def run_blocking(config, **options):
    with Peer(config, model := nn.Linear(2, 2), **options) as peer:
        for _ in peer.rounds():
            model.bias.data += 1
            peer.exchange(1)


def run_async(config, **options):
    async def main():
        async with AsyncPeer(config, model := nn.Linear(2, 2), **options) as peer:
            async for _ in peer.rounds():
                model.bias.data += 1
                await peer.exchange(1)

    trio.run(main)


@pytest.mark.parametrize("run", [run_blocking, run_async])
def test_a_peer_prints_each_round_once_and_only_on_request(run, capsys):
    config = {"federate.mode": "swarm", "bittorrent.enable": False, "rounds": 2}
    run(config)
    assert capsys.readouterr() == ("", "")
    run(config, show_progress=True)
    out, err = capsys.readouterr()
    assert [line[:7] for line in err.splitlines()] == ["joined ", "round 1", "round 2"]
    assert err.splitlines()[1].endswith(" left")
    assert max(map(len, err.splitlines())) <= 80
    assert not out
